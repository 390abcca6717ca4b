"""The fields of the typed rows agree with the columns that they are selected from."""

from __future__ import annotations

import pkgutil
import sys
from datetime import datetime
from importlib import import_module
from types import NoneType
from typing import Any, get_args, get_type_hints

import pytest
from sqlalchemy import Column, Label, Select, Table

from actorjobs import _store
from actorjobs._store.durable.rows import MessageRow, StepRow, WaitRow
from actorjobs._store.schema.columns import HexBytes, LongText, Serial, ShortText, UtcDateTime
from actorjobs._store.schema.tables import messages, runs, steps, waits
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.sql.new_rows import COLUMNS, NewRow
from actorjobs._store.sql.run_types import RunId, RunRow, select_runs

COMPLETE_ROWS = {RunRow: runs, StepRow: steps, WaitRow: waits, MessageRow: messages}
EXCEPTIONS = {
    "_GroupCount.error_group",  # Each execution adds a condition on the column.
    "_ScheduledRun.batch_id",  # Each execution adds a condition on the column.
    "_BlockedLink.upstream_version",  # The base class also serves an outer join.
}


def find_queries() -> list[tuple[type[TypedRow], Select[Any]]]:
    """Pair the row types with the constant queries in their modules, or else with their tables."""
    for module in pkgutil.walk_packages(_store.__path__, f"{_store.__name__}."):
        if ".backends." not in module.name:  # A backend needs its driver.
            import_module(module.name)
    pairs = [(row_type, row_type.select(table)) for row_type, table in COMPLETE_ROWS.items()]
    for row_type in sorted(find_subclasses(TypedRow) - COMPLETE_ROWS.keys(), key=str):
        names = row_type.field_names()
        constants = [value for value in vars(sys.modules[row_type.__module__]).values() if isinstance(value, Select)]
        queries = [query for query in constants if tuple(query.selected_columns.keys()) == names]
        if not queries and issubclass(row_type, RunId) and all(name in runs.c for name in names):
            queries = [select_runs(row_type)]
        pairs += [(row_type, query) for query in queries]
    return pairs


def find_subclasses(parent: type[TypedRow]) -> set[type[TypedRow]]:
    children = parent.__subclasses__()
    return set(children).union(*map(find_subclasses, children))


def get_python_type(column: Column[Any]) -> type:
    match column.type:
        case ShortText() | LongText() | HexBytes():
            return str
        case UtcDateTime():
            return datetime
        case Serial():
            return int
        case other:
            return other.python_type


def test_fields_have_the_types_of_their_columns() -> None:
    mismatches: set[str] = set()
    for row_type, query in find_queries():
        hints = get_type_hints(row_type)
        has_outer_join = "OUTER JOIN" in str(query.get_final_froms()[0])
        for name, selected in query.selected_columns.items():
            column = selected.element if isinstance(selected, Label) else selected
            if not isinstance(column, Column):
                continue
            expected = {get_python_type(column), NoneType} if column.nullable else {get_python_type(column)}
            declared = set(get_args(hints[name]) or [hints[name]])
            # An outer join can add nulls, and a condition on the column can exclude them.
            is_restricted = query.whereclause is not None and f".{column.name}" in str(query.whereclause)
            if has_outer_join:
                expected |= declared & {NoneType}
            if is_restricted:
                declared |= expected & {NoneType}
            if declared != expected:
                mismatches.add(f"{row_type.__name__}.{name}")
    assert mismatches == EXCEPTIONS


@pytest.mark.parametrize(
    ("row_type", "table"), COMPLETE_ROWS.items(), ids=[table.name for table in COMPLETE_ROWS.values()]
)
def test_complete_rows_have_all_columns(row_type: type[TypedRow], table: Table) -> None:
    assert sorted(row_type.field_names()) == sorted(table.c.keys())


def test_new_rows_have_the_inserted_columns() -> None:
    hints = get_type_hints(NewRow)
    assert tuple(hints) == (*COLUMNS, "input_from")
    stored = get_type_hints(RunRow)
    assert [name for name in hints if hints[name] != stored[name]] == []
