"""Read and write many rows without a round trip per row.

Use these functions instead of `executemany`, which MySQL's drivers send row by row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, TypeAlias, TypeVar
from weakref import WeakKeyDictionary

from sqlalchemy import Column, ColumnElement, Connection, Insert, Select, Table, update

from actorjobs._store.schema.columns import ADAPTERS, Values, among, force_index
from actorjobs._store.schema.connections import LookupConnection
from actorjobs._store.schema.tables import runs
from actorjobs._support.sequences import batched

T = TypeVar("T")

MAX_LIST_SIZE = 5000
"""The maximum number of values in a list, because SQLite limits the number of parameters."""

Change: TypeAlias = tuple[Values, Values]
"""The values that identify some rows, and their new values. The first column must start an index."""


def cache_per_query(derive: Callable[..., T]) -> Callable[..., T]:
    """Cache the statements that a function derives from a query, for as long as that query exists.

    Building a statement and its cache key is expensive, so frequent callers should reuse
    their queries. The function's other arguments must be constants, and it must return a
    new statement.
    """
    caches = WeakKeyDictionary[Any, dict[object, T]]()

    def get_statement(query: Any, *arguments: object) -> T:
        statements = caches.setdefault(query, {})
        if arguments not in statements:
            statements[arguments] = derive(query, *arguments)
        return statements[arguments]

    return get_statement


def fetch_among(
    connection: LookupConnection, query: Any, column: ColumnElement[Any], values: Iterable[str]
) -> list[Values]:
    """Return the rows of a query whose `column` has one of these values."""
    pages = batched(sorted(set(values)), MAX_LIST_SIZE)
    return [row for page in pages for row in connection.execute(_restrict(query, column), {"ids": page}).mappings()]


def fetch_ids(connection: Connection, query: Any, column: ColumnElement[Any], values: Iterable[str]) -> list[str]:
    """Call `fetch_among` for a query that selects only `id`, and return the IDs."""
    return [row["id"] for row in fetch_among(connection, query, column, values)]


@cache_per_query
def _restrict(query: Select[Any], column: ColumnElement[Any]) -> Select[Any]:
    return query.where(among(column))


def lock_rows(connection: LookupConnection, query: Any, ids: Iterable[str], *, shared: bool = False) -> list[Values]:
    """Lock and return the rows of a query that have these IDs, in ID order.

    Claims and settlements lock a row before its index entries. On MySQL, a lock taken
    through any index but the primary key reverses that order, and can deadlock.
    """
    return fetch_among(connection, as_locking(query, shared), query.selected_columns.id, ids)


@cache_per_query
def as_locking(query: Any, shared: bool) -> Any:
    """Make a query lock its rows by their primary key, in ID order."""
    column = query.selected_columns.id
    return force_index(query, column.table, "PRIMARY").order_by(column).with_for_update(read=shared)


def insert_rows(connection: Connection, statement: Insert, rows: Sequence[Values]) -> None:
    if rows:
        ADAPTERS[connection.dialect.name].insert_rows(connection, statement, rows)


def update_rows(connection: Connection, table: Table, changes: Iterable[Change]) -> None:
    """Apply changes that do not overlap, with one statement per combination of columns."""
    _write_rows(connection, table, (change for change in changes if change[1]))


def update_by_id(connection: Connection, table: Table, values: Mapping[str, Values]) -> None:
    """Give rows their new values, which are keyed by ID."""
    update_rows(connection, table, (({"id": row_id}, values[row_id]) for row_id in sorted(values)))


def update_runs(connection: Connection, values: Mapping[str, Values]) -> None:
    update_by_id(connection, runs, values)


def update_all(connection: Connection, run_ids: Iterable[str], **values: Any) -> None:
    """Give runs the same new values, which may be SQL expressions."""
    for page in batched(sorted(run_ids), MAX_LIST_SIZE):
        connection.execute(update(runs).where(among(runs.c.id, page)).values(values))


def replace_values(connection: Connection, column: Column[str], new_by_old: Mapping[str, str], **where: str) -> None:
    """Replace values in a column that starts an index, in the rows that also have the `where` values."""
    changes = (({column.name: old, **where}, {column.name: new}) for old, new in new_by_old.items())
    update_rows(connection, column.table, changes)


def delete_rows(connection: Connection, table: Table, matches: Iterable[Values]) -> None:
    """Delete the rows that have any of these combinations of values. See `Change`."""
    _write_rows(connection, table, ((match, {}) for match in matches))


def delete_among(connection: Connection, column: Column[str], values: Sequence[str]) -> None:
    """Delete the rows whose `column`, which must start an index, has one of these values."""
    for page in batched(values, MAX_LIST_SIZE):
        ADAPTERS[connection.dialect.name].delete_among(connection, column, page)


def _write_rows(connection: Connection, table: Table, changes: Iterable[Change]) -> None:
    groups: dict[tuple[tuple[str, ...], tuple[str, ...]], list[tuple[Any, ...]]] = {}
    for match, values in changes:
        groups.setdefault((tuple(match), tuple(values)), []).append((*match.values(), *values.values()))
    for (matched, assigned), rows in groups.items():
        ADAPTERS[connection.dialect.name].write_rows(connection, table, matched, assigned, rows)
