"""What the duties of a store share: the database, its dialect, the namespace, and common statements."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from datetime import datetime
from functools import wraps
from typing import Any, Concatenate, ParamSpec, TypeVar

from sqlalchemy import ColumnElement, Connection, Executable, Table, delete, insert, select, update

from actorjobs._codec import LIMITS, clip, encode
from actorjobs._jobs.partitions import Partitions
from actorjobs._model.claims import Fence
from actorjobs._model.run import Attempt, Run, RunState
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import attempts, dependencies, events, runs, steps
from actorjobs._store.sql.backend import Backend
from actorjobs._store.sql.cipher import Cipher
from actorjobs._store.sql.database import Database, TransactionLimiter
from actorjobs._store.sql.new_rows import New, may_be_id
from actorjobs._store.sql.rows import RUN_COLUMNS, Row, row_to_attempt, row_to_run
from actorjobs._support.clock import Clock
from actorjobs.errors import RunNotFound

D = TypeVar("D", bound="Repository")
P = ParamSpec("P")
T = TypeVar("T")

MAX_CONCURRENT_REQUESTS = 5
"""Half of the pool of connections."""


class StoreContext:
    """One namespace in one database."""

    def __init__(
        self,
        *,
        backend: Backend,
        database: Database,
        namespace: str,
        clock: Clock,
        max_concurrent_requests: int,
        cipher: Cipher,
    ) -> None:
        self.backend = backend
        self.database = database
        self.requests = TransactionLimiter(database, max_concurrent_requests)
        """For callers and handlers, who may ask for any number of transactions at once. So the worker itself always
        finds a connection."""
        self.namespace = namespace
        self.clock = clock
        self.dialect = backend.create_dialect(clock)
        self.cipher = self.dialect.cipher = cipher
        self.add_runs = self.dialect.add_runs if cipher.keys is None else self._add_encrypted
        """See `Dialect.add_runs`."""
        self.partitions = Partitions({}, {})
        """The limits that this process knows."""
        self.identity: str | None = None
        """The id of the database, once the store is open."""

    def now(self, connection: Connection) -> datetime:
        """The time that the runs of this store go by."""
        return self.dialect.now(connection)

    def fetch_all(
        self, connection: Connection, query: Executable, *, owners: Mapping[str, str] | None = None
    ) -> Sequence[Row]:
        """Execute a query and return its rows, decrypted as far as this process has the keys.

        A value is bound to its owner, so the query must select the owner's `run_id`, `id`
        or `name`. For a join, `owners` maps each encrypted column to its owner's column.
        """
        rows = connection.execute(query).mappings().all()
        return rows if self.cipher.keys is None else [self.cipher.decrypt_row(row, owners) for row in rows]

    def fetch_one(self, connection: Connection, query: Executable) -> Row | None:
        """Return the first row of a query, decrypted, or `None` if there is no row."""
        rows = self.fetch_all(connection, query)
        return rows[0] if rows else None

    def fetch_runs(
        self, connection: Connection, query: Executable, parameters: Mapping[str, Any] | None = None
    ) -> list[Run]:
        """Execute a query for all columns of `runs` and return the decrypted runs."""
        # Dictionaries are faster to read than SQLAlchemy's mappings.
        rows: list[Row] = [dict(zip(RUN_COLUMNS, row, strict=True)) for row in connection.execute(query, parameters)]
        if self.cipher.keys is not None:
            rows = [self.cipher.decrypt_row(row) for row in rows]
        return self.load_runs(connection, rows)

    def load_runs(self, connection: Connection, rows: Sequence[Row]) -> list[Run]:
        """Convert fetched rows to runs, adding the errors of their attempts."""
        # Most runs have no errors, so a page of runs usually needs no second query.
        went_well = (RunState.RUNNING, RunState.SUCCEEDED)
        ids = [
            row["id"]
            for row in rows
            if row["reason"] or (row["attempt"] != 0 and (row["attempt"] != 1 or row["state"] not in went_well))
        ]
        ended: dict[str, list[Attempt]] = {}
        if ids:
            query = select(attempts).where(among(attempts.c.run_id, ids)).order_by(attempts.c.run_id, attempts.c.number)
            for row in self.fetch_all(connection, query):
                ended.setdefault(row["run_id"], []).append(row_to_attempt(row, None))
        return [row_to_run(row, ended.get(row["id"], ())) for row in rows]

    def row(self, connection: Connection, run_id: str, *, lock: bool = False) -> Row:
        """The row of a run. `RunNotFound` when the namespace has no such run."""
        query = select(runs).where(runs.c.namespace == self.namespace, runs.c.id == str(run_id))
        row = None
        if may_be_id(str(run_id)):
            row = self.fetch_one(connection, query.with_for_update() if lock else query)
        if row is None:
            raise self.not_found(run_id)
        return row

    def _add_encrypted(
        self, connection: Connection, namespace: str, new: Sequence[New], *, uniform: bool = False
    ) -> list[bool]:
        new = [(envelope, self.cipher.encrypt_row(envelope.job, row["id"], row)) for envelope, row in new]
        # Runs cannot share a value that is encrypted for one of them.
        uniform = uniform and not any(new[0][1][name] for name in ("constructor_args", "meta", "fingerprint"))
        return self.dialect.add_runs(connection, namespace, new, uniform=uniform)

    def not_found(self, run_id: str) -> RunNotFound:
        return RunNotFound(
            f"there is no run {str(run_id)[:64]!r} in namespace {self.namespace!r}, or it is not committed yet"
        )


class Repository:
    """A part of the store. Methods with `@reads` or `@writes` are transactions, written as plain functions over a
    connection. Callers await them, and leave out the connection."""

    def __init__(self, core: StoreContext) -> None:
        self._context = core
        self.transactions: Database | TransactionLimiter = core.database


def reads(work: Callable[Concatenate[D, Connection, P], T]) -> Callable[Concatenate[D, P], Coroutine[Any, Any, T]]:
    @wraps(work)
    async def perform(self: D, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self.transactions.read(lambda connection: work(self, connection, *args, **kwargs))

    return perform


def writes(work: Callable[Concatenate[D, Connection, P], T]) -> Callable[Concatenate[D, P], Coroutine[Any, Any, T]]:
    @wraps(work)
    async def perform(self: D, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self.transactions.write(lambda connection: work(self, connection, *args, **kwargs))

    return perform


def change_run(connection: Connection, row: Row, **values: Any) -> None:
    connection.execute(update(runs).where(runs.c.id == row["id"]).values(**values))


def record_event(
    connection: Connection,
    rows: Sequence[Row],
    event: str,
    state: RunState,
    now: datetime,
    reason: str | None = None,
    by: str | None = None,
    **more: str,
) -> None:
    """Record an event of these runs that neither their rows nor their attempts show."""
    told = {"reason": reason, "by": by, **more}
    detail = {key: sanitize_text(value) for key, value in told.items() if value is not None}
    entry = {"at": now, "event": event, "state": state.value, "detail": encode(detail) if detail else None}
    connection.execute(insert(events), [entry | {"run_id": row["id"], "attempt": row["attempt"]} for row in rows])


def quarantine(connection: Connection, run_id: str, now: datetime, problem: str) -> None:
    """Make a damaged run a dead letter. So it harms no others, and can be looked at, mended and deleted."""
    ended = {"state": RunState.DEAD_LETTERED.value, "finished_at": now, "reason": f"damaged: {problem}"}
    connection.execute(update(runs).where(runs.c.id == run_id).values(**ended, partition_key="", unique_digest=None))


def delete_runs(connection: Connection, ids: Sequence[str]) -> None:
    """Delete runs with all that belongs to them. All deleting of runs goes through here."""
    for start in range(0, len(ids), 5000):  # SQLite limits the number of parameters
        for column in (dependencies.c.dependent_id, steps.c.run_id, attempts.c.run_id, events.c.run_id, runs.c.id):
            connection.execute(delete(column.table).where(among(column, ids[start : start + 5000])))


def delete_named(connection: Connection, table: Table, *conditions: ColumnElement[bool]) -> None:
    """Delete such rows of a table whose key has a `name`. It looks for them first: on MariaDB and MySQL a DELETE waits
    for each locked row that it passes over."""
    names = connection.execute(select(table.c.name).where(*conditions)).scalars().all()
    for start in range(0, len(names), 5000):
        connection.execute(delete(table).where(among(table.c.name, names[start : start + 5000]), *conditions))


def sanitize_text(words: str | None) -> str | None:
    """An operator's words, cut to a length and to characters that every database takes."""
    return None if words is None else clip(words, LIMITS.error_message)


def fence_conditions(fence: Fence) -> tuple[ColumnElement[bool], ...]:
    """The conditions under which this attempt still owns its run."""
    return (
        runs.c.id == fence.run_id,
        runs.c.attempt == fence.attempt,
        runs.c.claimed_by == fence.owner,
        runs.c.state == RunState.RUNNING.value,
    )
