"""MariaDB (10.6 and later) and MySQL (8.0.17 and later). The long statements are in `statements.py`.

Neither returns what an UPDATE has changed, so a group's rows are read under locks first, judged here, and written after
that. Rows are locked in the order of their ids, or skipped if another transaction holds them. The time is read once per
group and bound from there on."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence, Sized
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from math import ceil
from typing import Any, TypeAlias, TypeVar

import orjson
from sqlalchemy import ColumnElement, Connection, Table, func, text
from sqlalchemy.dialects import mysql
from sqlalchemy.exc import DBAPIError, IntegrityError

from actorjobs._model.claims import ClaimRequest, ClaimResult, Settlement
from actorjobs._model.run import RunState
from actorjobs._store.backends.mysql import statements as sql
from actorjobs._store.backends.mysql.errors import ERRORS
from actorjobs._store.backends.mysql.schema import from_naive, to_naive
from actorjobs._store.sql.dialect import Dialect, json_path
from actorjobs._store.sql.new_rows import New, add_timestamps
from actorjobs._store.sql.rows import StepRow, settled_row, waiting_row_to_claim
from actorjobs._store.sql.syntax import SqlSyntax
from actorjobs.errors import StoreUnavailable

MIGRATION_WAIT_SECONDS = 20
LOCK_WAIT_SECONDS = 5
"""How long a statement waits for a row that another transaction holds."""

STRICT = "STRICT_ALL_TABLES,NO_ZERO_IN_DATE,NO_ZERO_DATE,ERROR_FOR_DIVISION_BY_ZERO,NO_ENGINE_SUBSTITUTION"
"""Under any other mode these servers may cut what is too long without an error."""


WORDS = SqlSyntax(
    now="UTC_TIMESTAMP(6)",
    in_list="{column} IN :{name}",
    version="""CAST(JSON_UNQUOTE(JSON_EXTRACT(:versions, CONCAT('$."', job, '"'))) AS SIGNED)""",
    add_keys="""
INSERT INTO actorjobs_limit_keys (name, namespace, used_at)
SELECT new.name, :ns, :at FROM JSON_TABLE(:new, '$[*]' COLUMNS (name varchar(128) PATH '$')) new
ON DUPLICATE KEY UPDATE actorjobs_limit_keys.used_at = actorjobs_limit_keys.used_at""",
    pack=list,
    # The first comment speaks to MySQL, the second to MariaDB.
    locks_briefly="SELECT /*+ MAX_EXECUTION_TIME(1000) */ {rows} {order} FOR UPDATE /*M! WAIT 1 */",
    to_datetime=from_naive,
    is_waiting=tuple(f"state = '{state}'" for state in sql.WAITING_STATES),
    index_hint="FORCE INDEX ({})",
    as_text="{} COLLATE utf8mb4_bin",
    expands=True,
    seeks="never",
)


T = TypeVar("T")
UniqueKey: TypeAlias = tuple[str, str, str | None]
"""An idempotency key, or the digest of a unique run, with the tenant and the job that it belongs to."""

LARGEST_STATEMENT = 4 * 1024 * 1024
"""In characters. A server takes 16 MiB by default (`max_allowed_packet`)."""
GUEST = "actorjobs_guest"
"""Marks a connection while we work in a caller's transaction."""
_DUPLICATE = 1062
_LOCK_ORDER = ("idempotency_key", "unique_digest", "tenant", "job", "id")
_OF_ATTEMPT = (
    *("run_id", "attempt", "outcome", "state", "attempted_at", "ended_at", "owner", "actor", "error", "span_id"),
    "trace_id",
)


class MysqlDialect(Dialect):
    """Times are the server's, except under a virtual clock.

    Settings last as long as the connection on these servers, not the transaction, so each setting is put back.
    """

    syntax = WORDS

    def add_runs(
        self, connection: Connection, namespace: str, new: Sequence[New], *, uniform: bool = False
    ) -> list[bool]:
        """Keys are locked in their order."""
        went_in = [False] * len(new)
        now = self.now(connection)
        rows = [add_timestamps(one, now, to_naive) for one in new]
        keys = [(row["tenant"], row["job"], row["idempotency_key"]) for row in rows]
        digests = [(row["tenant"], row["job"], row["unique_digest"]) for row in rows]
        held = _held(connection, namespace, sql.HELD_KEYS, keys) | _held(
            connection, namespace, sql.HELD_DIGESTS, digests
        )
        order = sorted(
            (index for index in range(len(new)) if keys[index] not in held and digests[index] not in held),
            key=lambda index: [rows[index][name] or "" for name in _LOCK_ORDER],
        )
        values = {index: (namespace, *rows[index].values()) for index in order}
        for part in _parts(order, lambda index: sum(len(value) for value in values[index] if isinstance(value, str))):
            for index in _insert(connection, part, values):
                went_in[index] = True
        return went_in

    def claim_due(self, connection: Connection, namespace: str, request: ClaimRequest, owner: str) -> ClaimResult:
        where = (namespace, request.queue)
        bands = [_readable(band) for band in connection.exec_driver_sql(sql.EARLIEST, where * 4)]
        if not bands or not request.jobs:
            return ClaimResult(claims=())
        now = to_naive(self._clock.now()) if self._clock.is_virtual else bands[0][0]
        if request.poison_candidates:
            query = sql.DUE_POISON_CANDIDATES.format(jobs=_marks(request.jobs))
            versions = orjson.dumps(dict(request.jobs)).decode()
            found = [*connection.exec_driver_sql(query, (*where, now, now, *request.jobs, versions, request.limit))]
        else:
            cursor = self._due[namespace, request.queue, request.poison_candidates]
            search = cursor.begin()
            found = _due(connection, where, request, bands, now, search.since)
            all_before = from_naive(now) if len(found) < request.limit else None
            cursor.end(search, ((row.priority, from_naive(row.available_at)) for row in found), all_before)
        if found:
            ids = [row.id for row in found]
            connection.exec_driver_sql(sql.CLAIM.format(ids=_marks(ids)), (now, owner, *ids))
        claims = [waiting_row_to_claim(row, owner, from_naive(now), from_naive) for row in found]
        if claims or request.poison_candidates:
            return ClaimResult(claims=claims, next_due=0.0 if claims else None)
        if any(at is not None and at <= now for band in bands for at in band[2:]):
            return _later(connection, where, now)
        return ClaimResult(claims=claims, next_due=_next_due(bands, now))

    def next_due(self, connection: Connection, namespace: str, queue: str) -> ClaimResult:
        return _later(connection, (namespace, queue), to_naive(self.now(connection)))

    def settle(
        self, connection: Connection, settlements: Sequence[Settlement], *, skip_locked: bool = False
    ) -> list[RunState | None]:
        now = to_naive(self._clock.now()) if self._clock.is_virtual else None
        rows = [settled_row(settlement, self.cipher) for settlement in settlements]
        in_order = sorted(rows, key=lambda row: row["run_id"])
        for part in _parts(in_order, lambda row: len(row["result"] or "") + len(row["error"] or "")):
            ids = sorted({row["run_id"] for row in part})
            query = sql.HELD.format(ids=_marks(ids)) + ("SKIP LOCKED" if skip_locked else "")
            found = connection.exec_driver_sql(query, tuple(ids))
            held = {(run.id, run.attempt, run.claimed_by): run for run in found}
            ends = [row for row in part if _ends(row, held.get((row["run_id"], row["attempt"], row["owner"])), now)]
            if ends:
                values = tuple(row[name] for row in ends for name in _OF_ATTEMPT)
                connection.exec_driver_sql(sql.END_ATTEMPT + ", ".join([sql.END_ATTEMPT_ROW] * len(ends)), values)
                connection.exec_driver_sql(sql.SETTLE, (orjson.dumps(ends).decode(),))
        return [row["state"] and RunState(row["state"]) for row in rows]

    def save_steps(self, connection: Connection, rows: Sequence[StepRow]) -> set[tuple[str, str]]:
        now = to_naive(self.step_timestamp()) if self._clock.is_virtual else None
        for part in _parts(rows, lambda row: len(row["result"] or "") + len(row["error"] or "")):
            written = [{**row, "due_at": None if row["due_at"] is None else to_naive(row["due_at"])} for row in part]
            connection.exec_driver_sql(sql.SAVE_STEPS, (now, orjson.dumps(written).decode(), now))
        ids, owners = {row["run_id"] for row in rows}, {row["owner"] for row in rows}
        query = sql.SAVED_STEPS.format(ids=_marks(ids), owners=_marks(owners))
        saved = connection.exec_driver_sql(query, (*ids, *owners))
        return {(row["run_id"], row["name"]) for row in rows}.intersection((run_id, name) for run_id, name in saved)

    def now(self, connection: Connection) -> datetime:
        """The server's clock. (NOW and SYSDATE depend on the session's time zone and on how the server was started.)"""
        if self._clock.is_virtual:
            return self._clock.now()
        return from_naive(connection.exec_driver_sql("SELECT UTC_TIMESTAMP(6)").scalar_one())

    def json_text(self, column: ColumnElement[Any], path: Sequence[str]) -> ColumnElement[str]:
        return func.json_unquote(func.json_extract(column, json_path(path)))

    def insert_or_ignore(self, table: Table) -> Any:
        # Not INSERT IGNORE: that would ignore far more than a row that is there already.
        key = next(iter(table.primary_key))
        return mysql.insert(table).on_duplicate_key_update({key.name: key})

    def upsert_counters(self, table: Table, counts: Sequence[str]) -> Any:
        new = mysql.insert(table)
        return new.on_duplicate_key_update({name: table.c[name] + new.inserted[name] for name in counts})

    def index_hint(self, query: Any, table: Table, index: str) -> Any:
        return query.with_hint(table, f"FORCE INDEX ({index})", "mysql")

    def read_latest(self, query: Any) -> Any:
        return query.with_for_update(read=True)

    @contextmanager
    def lock_timeout_scope(self, connection: Connection, seconds: float) -> Generator[None]:
        with _put_back(connection, {"innodb_lock_wait_timeout": LOCK_WAIT_SECONDS}):
            _set(connection, {"innodb_lock_wait_timeout": max(1, ceil(seconds))})  # whole seconds only
            yield

    @contextmanager
    def in_user_transaction(self, connection: Connection) -> Generator[object]:
        found = connection.execute(text("SELECT @@innodb_lock_wait_timeout, @@sql_mode, DATABASE()")).one()
        with _put_back(connection, {"innodb_lock_wait_timeout": found[0], "sql_mode": found[1]}):
            _set(connection, {"sql_mode": STRICT})
            connection.info[GUEST] = True
            try:
                yield found[2]
            finally:
                del connection.info[GUEST]

    def lock_name(self, connection: Connection, name: str) -> bool:
        return bool(connection.execute(text("SELECT GET_LOCK(:name, 0)"), {"name": name}).scalar())

    def is_locked(self, connection: Connection, name: str) -> bool:
        return connection.execute(text("SELECT IS_USED_LOCK(:name)"), {"name": name}).scalar() is not None

    @contextmanager
    def migrating(self, connection: Connection) -> Generator[None]:
        """By a lock of the server, because each step of a migration commits on these servers."""
        name = {"wait": MIGRATION_WAIT_SECONDS}
        if not connection.execute(text(f"SELECT GET_LOCK({_LOCK_NAME}, :wait)"), name).scalar():
            raise StoreUnavailable("another process is upgrading this database: try again when that is done")
        try:
            with _put_back(connection, {"sql_notes": 1}):
                _set(connection, {"sql_notes": 0})  # the driver would log what the server remarks about each table
                yield
            connection.exec_driver_sql("COMMIT")  # so that the next process finds the version
        finally:
            with suppress(DBAPIError):
                connection.execute(text(f"SELECT RELEASE_LOCK({_LOCK_NAME})"))


_LOCK_NAME = "CONCAT('actorjobs ', LEFT(SHA2(DATABASE(), 256), 32))"  # 64 characters at most


def _set(connection: Connection, settings: dict[str, Any]) -> None:
    names = ", ".join(f"SESSION {name} = :{name}" for name in settings)
    connection.execute(text(f"SET {names}"), settings)


@contextmanager
def _put_back(connection: Connection, settings: dict[str, Any]) -> Generator[None]:
    try:
        yield
    except Exception:  # not a cancellation: that has closed the connection
        with suppress(DBAPIError):  # as may have the error
            _set(connection, settings)
        raise
    _set(connection, settings)


def _held(connection: Connection, namespace: str, statement: str, wanted: Sequence[UniqueKey]) -> set[UniqueKey]:
    """The places that a run has already. This waits for those that another transaction is just taking.

    An INSERT would wait too, and the index decides in the end. But a waiting INSERT locks the gap before the place, and
    so blocks dispatches with neighbouring places. (Not in a caller's transaction: under REPEATABLE READ this query
    would lock gaps itself.)"""
    if connection.info.get(GUEST):
        return set()
    places: dict[tuple[str, str], list[str]] = {}
    for tenant, job, place in wanted:
        if place is not None:
            places.setdefault((tenant, job), []).append(place)
    held: set[UniqueKey] = set()
    for (tenant, job), some in sorted(places.items()):
        query = statement.format(places=_marks(some))
        found = connection.exec_driver_sql(query, (namespace, tenant, job, *some))
        held |= {(tenant, job, row[0]) for row in found}
    return held


def _insert(connection: Connection, some: Sequence[int], rows: dict[int, tuple[Any, ...]]) -> list[int]:
    """The rows that went in. One conflict undoes the whole statement: then each half is tried again, so that only
    groups with a conflict take longer."""
    statement = sql.ADD + ", ".join([sql.ADD_ROW] * len(some))
    try:
        connection.exec_driver_sql(statement, tuple(value for index in some for value in rows[index]))
    except IntegrityError as error:
        if ERRORS.code(error) != _DUPLICATE:
            raise
        if len(some) == 1:
            return []
        half = len(some) // 2
        return _insert(connection, some[:half], rows) + _insert(connection, some[half:], rows)
    return [*some]


def _parts(items: Sequence[T], size: Callable[[T], int]) -> Iterator[list[T]]:
    """The items in parts that are small enough for one statement."""
    part: list[T] = []
    room = LARGEST_STATEMENT
    for item in items:
        if part and size(item) > room:
            yield part
            part, room = [], LARGEST_STATEMENT
        part.append(item)
        room -= size(item)
    if part:
        yield part


def _later(connection: Connection, where: tuple[str, str], now: datetime) -> ClaimResult:
    """When the next run is due, and whether one is due that was lost twice. `now` is naive."""
    bands = [_readable(band) for band in connection.exec_driver_sql(sql.LATER, (*(*where, now) * 3, *where))]
    has_poison_candidates = connection.exec_driver_sql(sql.POISON_CANDIDATE_DUE, (*where, now)).first() is not None
    return ClaimResult(claims=(), next_due=_next_due(bands, now), has_poison_candidates=has_poison_candidates)


def _readable(band: Sequence[Any]) -> Sequence[Any]:
    """The band with times that Python can read: a damaged row may have the zero date."""
    now, priority, *earliest = band
    return (now, priority, *(None if at is None else to_naive(from_naive(at)) for at in earliest))


def _next_due(bands: Sequence[Any], now: datetime) -> float | None:
    moments = [at for band in bands for at in band[2:] if at is not None]
    return (min(moments) - now).total_seconds() if moments else None


def _due(
    connection: Connection,
    where: tuple[str, str],
    request: ClaimRequest,
    bands: Sequence[Any],
    now: datetime,
    since: Sequence[datetime],
) -> list[Any]:
    """Locked rows that are due, highest priority first, then the longest due; only bands are asked that have some."""
    due: list[Any] = []
    query, versions = sql.DUE.format(jobs=_marks(request.jobs)), orjson.dumps(dict(request.jobs)).decode()
    for _, priority, *earliest in bands:
        room = request.limit - len(due)
        if room <= 0:
            break
        found: list[Any] = []
        for state, at in zip(sql.WAITING_STATES, earliest, strict=True):
            if at is not None and at <= now:
                values = (*where, state, priority, to_naive(since[int(priority)]), now, now, *request.jobs, versions)
                found += _locked(connection, query, values, (state, now, now, versions), room)
        due += sorted(found, key=lambda row: (from_naive(row.available_at), row.id))[:room]
    return due


def _locked(
    connection: Connection, query: str, values: tuple[Any, ...], still: tuple[Any, ...], room: int
) -> Sequence[Any]:
    """Up to `room` of the runs that the query finds, locked. It is repeated when others hold all that it has found.

    The query itself locks nothing: MariaDB would keep the locks on all the rows that it passes over, and hide runs from
    workers that know more jobs."""
    tried: set[str] = set()
    while True:
        found: Sequence[str] = connection.exec_driver_sql(query, (*values, room + 2 * len(tried))).scalars().all()
        ids = [run_id for run_id in found if run_id not in tried]
        rows = (
            connection.exec_driver_sql(sql.LOCK.format(ids=_marks(ids)), (*ids, *still, room)).fetchall() if ids else ()
        )
        if rows or not ids:
            return rows
        tried.update(ids)


def _marks(values: Sized) -> str:
    return ", ".join(["%s"] * len(values))


def _ends(row: dict[str, Any], held: Any, now: datetime | None) -> bool:
    """Complete the row of `settled_row` with what the locked run says. False if the attempt owns the run no more."""
    if held is None:
        row["state"] = None
        return False
    at: datetime = now or held.read_at
    if held.is_to_cancel and row["state"] != "succeeded":
        row.update(state="canceled", is_finished=True, reason=held.reason)
    due = held.available_at if row["is_finished"] else at + timedelta(seconds=row["delay"])
    began = held.claimed_at + timedelta(seconds=row["started_after"])
    row.update(attempted_at=_written(began), available_at=_written(due), ended_at=_written(at))
    row.update({name: int(row[name]) for name in ("is_finished", "ends_expiry")})
    return True


def _written(at: datetime) -> str:
    return at.isoformat(sep=" ", timespec="microseconds")
