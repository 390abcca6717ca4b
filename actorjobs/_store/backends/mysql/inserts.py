"""Insert runs without reversing the lock order of claims and settlements.

Those lock a run's row, and then the index entry of its key. A locking read of the index
and a failed `INSERT` both lock the entry first. The holders of keys are therefore found
without a lock, and then locked by ID if necessary. If a holder commits in between, the
transaction starts over, which is the only way to release the lock on the entry.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from datetime import datetime
from itertools import groupby
from typing import TypeAlias

from sqlalchemy import Connection, select
from sqlalchemy.exc import IntegrityError

from actorjobs._store.backends.mysql import statements as sql
from actorjobs._store.backends.mysql.errors import ERRORS
from actorjobs._store.backends.mysql.schema import MAX_STATEMENT_SIZE, to_naive
from actorjobs._store.schema.bulk import fetch_among, lock_rows
from actorjobs._store.schema.columns import Values, read_id, to_digits
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.dialect import KeyColumn, KeyRange
from actorjobs._store.sql.new_rows import NewRun, add_timestamps
from actorjobs._store.sql.packing import max_bytes, pack_row, split_by_size
from actorjobs._support.sequences import batched

DUPLICATE_ENTRY = 1062
MAX_RANGES = 900
"""The number of key ranges per query. With many more, the optimizers stop using index seeks."""
MAY_RESTART = "actorjobs_may_restart"
"""The `info` key that is true if the connection's transaction handles `KeyTaken`."""

_INDEXES: dict[KeyColumn, str] = {"idempotency_key": "actorjobs_runs_key", "unique_digest": "actorjobs_runs_unique"}
_LOCK_ORDER = (*_INDEXES, "tenant", "job", "id")
_KEYS = select(*runs.c[*_LOCK_ORDER])

_Key: TypeAlias = tuple[str, str, str, str]
"""A column, a tenant, a job, and the column's value."""


class KeyTaken(Exception):
    """A request to restart a transaction that has locked the index entry of another run."""


class Insertion:
    """The insertion of a group of runs, which skips those that conflict.

    `in_snapshot` means that the transaction may use REPEATABLE READ.
    """

    def __init__(
        self, connection: Connection, namespace: str, new: Sequence[NewRun], now: datetime, *, in_snapshot: bool
    ) -> None:
        self._connection = connection
        self._namespace = namespace
        self._in_snapshot = in_snapshot
        self._new = new
        self._rows = [pack_row(runs, add_timestamps(run, now, to_naive), to_digits) for run in new]
        self._keys = {
            index: _list_keys(row)
            for index, row in enumerate(self._rows)
            if row["idempotency_key"] is not None or row["unique_digest"]
        }

    def execute(self) -> list[bool]:
        """Insert in key order, as all transactions do, and return whether each run was inserted."""
        rows = self._rows
        order = sorted(range(len(rows)), key=lambda index: [rows[index][name] or "" for name in _LOCK_ORDER])
        chunks = split_by_size(
            self._without_held_keys(order), lambda index: max_bytes(rows[index].values()), MAX_STATEMENT_SIZE
        )
        inserted = {index for chunk in chunks for index in self._insert(chunk)}
        return [index in inserted for index in range(len(rows))]

    def _insert(self, indexes: Sequence[int], *, recheck: bool = True) -> Sequence[int]:
        """Insert the rows at `indexes`, and return the indexes that were inserted."""
        if not indexes:
            return ()
        values = tuple(value for index in indexes for value in (self._namespace, *self._rows[index].values()))
        try:
            self._connection.exec_driver_sql(sql.ADD + ", ".join([sql.ADD_ROW] * len(indexes)), values)
        except IntegrityError as error:
            if ERRORS.code(error) != DUPLICATE_ENTRY:
                raise
        else:
            return indexes
        if self._keys:
            self._restart_if_possible()
        if len(indexes) == 1:
            return ()
        if recheck and len(free := self._without_held_keys(self._without_used_ids(indexes))) < len(indexes):
            return self._insert(free)
        # The snapshot hides the conflict. A locking read would find it, but would block other inserts with gap locks.
        half = len(indexes) // 2
        return [*self._insert(indexes[:half], recheck=False), *self._insert(indexes[half:], recheck=False)]

    def _without_used_ids(self, indexes: Sequence[int]) -> list[int]:
        by_id: dict[str, int] = {}
        for index in indexes:
            by_id.setdefault(self._new[index].row["id"], index)
        for row in fetch_among(self._connection, select(runs.c.id), runs.c.id, by_id):
            del by_id[row["id"]]
        return list(by_id.values())

    def _without_held_keys(self, indexes: Sequence[int]) -> Sequence[int]:
        """Omit the rows with a key that a stored run or an earlier row has."""
        if not self._keys:
            return indexes
        held = self._find_held({key for index in indexes for key in self._keys.get(index, ())})
        free: list[int] = []
        for index in indexes:
            if held.isdisjoint(keys := self._keys.get(index, ())):
                held.update(keys)
                free.append(index)
        return free

    def _find_held(self, keys: set[_Key]) -> set[_Key]:
        # A run that will be replaced is locked now, because the `INSERT` may lock its index entry as a neighbor.
        replaces = any((envelope.unique or {}).get("on_conflict") == "replace" for envelope, _ in self._new)
        found = self._select(keys, "")
        if found and self._in_snapshot and _has_snapshot_isolation(self._connection):
            # Locking a run that has since freed its key would roll back the transaction.
            return set(self._select(found, "LOCK IN SHARE MODE"))
        held = set(found)
        if replaces or self._in_snapshot:
            rows = lock_rows(self._connection, _KEYS, found.values(), shared=not replaces)
            held = {key for row in rows for key in _list_keys(row)}
        # Wait for uncommitted holders here, because a waiting `INSERT` blocks neighboring
        # keys with a gap lock. Under REPEATABLE READ, this query would do so too.
        if not self._in_snapshot and (taken := self._select(keys - held, "LOCK IN SHARE MODE")):
            self._restart_if_possible()
            held.update(taken)
        return held

    def _restart_if_possible(self) -> None:
        if self._connection.info.get(MAY_RESTART):
            raise KeyTaken

    def _select(self, keys: Collection[_Key], lock: str) -> dict[_Key, str]:
        """Return the ID of each key's holder."""
        holders: dict[_Key, str] = {}
        for column in _INDEXES:
            ranges = [KeyRange(tenant, job, key, key) for name, tenant, job, key in keys if name == column]
            holders |= select_keys(self._connection, self._namespace, column, ranges, lock)
        return holders


def _has_snapshot_isolation(connection: Connection) -> bool:
    """Return `True` if MariaDB refuses to lock rows that are newer than the snapshot."""
    if not getattr(connection.dialect, "is_mariadb", False):
        return False
    # Older versions lack the first variable, which would fail a `SELECT`.
    query = (
        "SHOW VARIABLES WHERE variable_name IN ('innodb_snapshot_isolation', 'tx_isolation', 'transaction_isolation')"
    )
    values = {row[1] for row in connection.exec_driver_sql(query)}
    return "ON" in values and "READ-COMMITTED" not in values


def _list_keys(row: Values) -> list[_Key]:
    return [(column, row["tenant"], row["job"], row[column]) for column in _INDEXES if row[column] is not None]


def select_keys(
    connection: Connection, namespace: str, column: KeyColumn, ranges: Iterable[KeyRange], lock: str
) -> dict[_Key, str]:
    """Return the stored keys in these ranges with their runs' IDs, reading only the index."""
    holders: dict[_Key, str] = {}
    for group in batched(sorted(ranges), MAX_RANGES):
        condition, values = _build_condition(column, group)
        query = f"""SELECT id, tenant, job, {column} FROM actorjobs_runs FORCE INDEX ({_INDEXES[column]})
WHERE namespace = %s AND ({condition}) {lock}"""
        rows = connection.exec_driver_sql(query, (namespace, *values))
        holders |= {(column, row.tenant, row.job, row[3]): read_id(row.id) for row in rows}
    return holders


def _build_condition(column: str, ranges: Sequence[KeyRange]) -> tuple[str, list[str]]:
    tests: list[str] = []
    values: list[str] = []
    for scope, group in groupby((keys for keys in ranges if keys.low == keys.high), lambda keys: keys[:2]):
        exact = [keys.low for keys in group]
        tests.append(f"IN ({', '.join(['%s'] * len(exact))})")
        values += (*scope, *exact)
    for keys in ranges:
        if keys.low != keys.high:
            tests.append("BETWEEN %s AND %s")
            values += keys
    return " OR ".join(f"tenant = %s AND job = %s AND {column} {test}" for test in tests), values
