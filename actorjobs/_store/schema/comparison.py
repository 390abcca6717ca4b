"""Comparison of a database's tables with the tables that this release declares.

A version number is not enough: tables can be altered or restored by hand.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from sqlalchemy import Column, Connection, Dialect, Index, Table, text

from actorjobs._store.schema.columns import ADAPTERS
from actorjobs._store.schema.tables import metadata

_TYPE = re.compile(r"(?P<name>[^(]*?)(?:\((?P<size>\d+)\).*| character set .*| collate .*|\(.*)?")
_compiled_types = WeakKeyDictionary[Dialect, dict[Column[Any], str]]()
"""The SQL types of the columns. All SQLite stores share a dialect, so a test suite compiles them once."""


class _ActualColumn(NamedTuple):
    type: str
    is_nullable: bool
    has_default: bool


class Catalog(NamedTuple):
    """The columns of each actorjobs table, and the names of the unique indexes."""

    tables: dict[str, dict[str, _ActualColumn]]
    indexes: set[str]
    dialect: Dialect


def read_catalog(connection: Connection) -> Catalog:
    adapter = ADAPTERS[connection.dialect.name]
    indexes = f"SELECT NULL, name, NULL, NULL, NULL FROM ({adapter.indexes_query}) i WHERE is_unique"
    catalog = Catalog({}, set(), connection.dialect)
    for table, name, type_, is_nullable, has_default in connection.execute(
        text(f"{adapter.columns_query} UNION ALL {indexes}")
    ):
        if table is None:
            catalog.indexes.add(name)
        else:
            column = _ActualColumn(type_.lower(), bool(is_nullable), bool(has_default))
            catalog.tables.setdefault(table, {})[name] = column
    return catalog


def find_incompatibilities(catalog: Catalog) -> list[str]:
    """Describe each difference that would break this release.

    Additional tables, additional optional columns and wider types are compatible,
    because old workers keep running during an upgrade.
    """
    differences = [
        difference
        for name, expected in metadata.tables.items()
        for difference in _compare_table(expected, catalog.tables.get(name, {}), catalog.dialect)
    ]
    # Without a unique index, duplicates are silently accepted.
    required = {str(index.name) for table in metadata.tables.values() for index in table.indexes if index.unique}
    return differences or [f"unique index {name} is missing" for name in sorted(required - catalog.indexes)]


def list_indexes(connection: Connection) -> set[str]:
    """Return the names of the indexes that queries can use."""
    return set(connection.scalars(text(ADAPTERS[connection.dialect.name].indexes_query)))


def find_unbuilt_indexes(connection: Connection) -> list[Index]:
    """Return the declared indexes that are missing or invalid."""
    present = list_indexes(connection)
    return [index for table in metadata.tables.values() for index in table.indexes if index.name not in present]


def _compare_table(table: Table, columns: Mapping[str, _ActualColumn], dialect: Dialect) -> Iterator[str]:
    if not columns:
        yield f"table {table.name} is missing"
        return
    for expected in table.columns:
        difference = _compare_column(expected, columns.get(expected.name), dialect)
        if difference:
            yield f"column {table.name}.{expected.name} {difference}"
    for name, actual in columns.items():
        if name not in table.columns and not (actual.is_nullable or actual.has_default):
            yield f"column {table.name}.{name} is unknown and requires a value"


def _compare_column(expected: Column[Any], actual: _ActualColumn | None, dialect: Dialect) -> str | None:
    if actual is None:
        return "is missing"
    declared = _compile_type(expected, dialect)
    family, size = _parse_type(declared, dialect.name)
    actual_family, actual_size = _parse_type(actual.type, dialect.name)
    if actual_family != family or actual_size < size:
        return f"should be {declared} but is {actual.type}"
    if expected.nullable and not actual.is_nullable:
        return "should be nullable but is NOT NULL"
    if (expected.server_default is not None or expected.autoincrement is True) and not actual.has_default:
        return "should have a default but has none"
    return None


def _compile_type(column: Column[Any], dialect: Dialect) -> str:
    compiled = _compiled_types.setdefault(dialect, {})
    if column not in compiled:
        compiled[column] = column.type.compile(dialect).lower()
    return compiled[column]


@cache
def _parse_type(sql: str, dialect_name: str) -> tuple[str, float]:
    """Return the family of a SQL type and its capacity within that family."""
    match = _TYPE.fullmatch(sql)
    name = match["name"] if match else sql
    size = match["size"] if match else None
    family, fixed_size = ADAPTERS[dialect_name].type_families.get(name, (name, None))
    if fixed_size is not None:
        return family, fixed_size
    return family, int(size) if size else math.inf
