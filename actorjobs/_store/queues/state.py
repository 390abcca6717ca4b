"""Queue settings, run counts and the worker's poll."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, NamedTuple

from sqlalchemy import (
    ColumnElement,
    Connection,
    Integer,
    Select,
    and_,
    bindparam,
    case,
    func,
    literal_column,
    select,
    union_all,
    update,
)

from actorjobs._jobs.limits.partition_key import PartitionKey
from actorjobs._jobs.options.queue import MAX_CONCURRENCY
from actorjobs._model.run import RunState
from actorjobs._store.context import Repository, StoreContext, reads, sanitize_text
from actorjobs._store.limits.overrides import row_to_setting
from actorjobs._store.queues.poll import RECENT_CLAIM_SECONDS, PartitionSnapshot, PollRow, build_poll_query
from actorjobs._store.records import SOON_SECONDS, PollResult, QueueInfo
from actorjobs._store.reports import Backlog, QueueCounts
from actorjobs._store.schema.columns import Values, force_index, to_micros
from actorjobs._store.schema.connections import TextConnection
from actorjobs._store.schema.tables import LISTED_SQL, RUNNING_SQL, WAITING_SQL, as_indexed, queues, runs
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.sql.corruption import sanitize_row
from actorjobs._store.sql.scan_cursor import PRIORITIES, ScanCursor

FULL_SCAN_SHARE = 0.02
"""The maximum fraction of a worker's time spent on polls that scan the whole index.

The fraction is small because a thousand idle workers may all be polling.
"""


class _Counts(NamedTuple):
    """The runs of a queue that match a condition."""

    total: int = 0
    ready: int = 0
    """The number of runs that are due."""
    oldest_age: float = 0.0
    """The time since the oldest run became due, in seconds."""


@dataclass(frozen=True)
class _ConditionCount(TypedRow):
    """The stored form of `_Counts`, for the condition at `condition_index`."""

    condition_index: int
    queue: str
    total: int
    ready: int
    oldest_due_at: datetime | None


@dataclass(frozen=True)
class _QueueCount(TypedRow):
    queue: str
    run_count: int


@dataclass(frozen=True)
class _PauseState(TypedRow):
    name: str
    is_paused: bool


_QUEUE_COUNTS = _QueueCount.select(runs, run_count=func.count()).group_by(runs.c.queue)


class QueueStore(Repository):
    """The repository behind `store.queues`."""

    def __init__(self, context: StoreContext) -> None:
        super().__init__(context)
        self._cursor = ScanCursor(monotonic=context.pacing.stopwatch, full_scan_share=FULL_SCAN_SHARE)
        self._snapshot = PartitionSnapshot()
        """The last poll's snapshot. The next poll tracks its queues and keys."""
        self._has_running = False
        """Whether the last full scan found runs of this worker, which may include orphans."""
        self._overdue_since: datetime | None = None
        """The start of the last poll's search for runs to expire, if it found any.

        The expiry task does not see every poll, so the search must not move past these runs.
        """

    @property
    def has_slow_scans(self) -> bool:
        """Whether the last full poll was slow, as it is behind a long transaction."""
        return self._cursor.is_slow

    async def declare(self, names: Sequence[str]) -> None:
        """Create the rows of these queues if they are missing."""
        rows = [{"namespace": self._context.namespace, "name": name} for name in sorted(names)]
        if rows:
            statement = self._context.dialect.insert_or_ignore(queues)
            await self._context.database.write(lambda connection: connection.execute(statement, rows))

    async def set(
        self, name: str, *, is_paused: bool | None = None, concurrency: int | None = None, reason: str | None = None
    ) -> QueueInfo:
        """Update the queue settings that are not `None`.

        `reason` explains a pause. A `concurrency` of 0 restores the value that the
        application declares.
        """
        await self.declare([name])
        values: dict[str, Any] = {}
        if is_paused is not None:
            values |= {"is_paused": is_paused, "reason": sanitize_text(reason) if is_paused else None}
        if concurrency is not None:
            values["concurrency"] = concurrency or None
        is_queue = and_(queues.c.namespace == self._context.namespace, queues.c.name == name)

        def work(connection: Connection) -> QueueInfo:
            if values:
                connection.execute(update(queues).where(is_queue).values(**values))
            return _row_to_queue(connection.execute(select(queues).where(is_queue)).mappings().one())

        return await self._context.database.write(work)

    async def poll(self, owner: str, names: Sequence[str] | None, claimed: Sequence[str] = ()) -> PollResult:
        """Fetch due times, settings, cancellations and pending sweeps for a worker.

        Due times are reported for the queues in `names`, or for all queues if `names`
        is `None`. Between full scans, only the runs in `claimed` are checked for cancellations.
        """
        database = self._context.database
        return await database.read_statement(lambda connection: self._poll(connection, owner, names, claimed))

    def _poll(
        self, connection: TextConnection, owner: str, names: Sequence[str] | None, claimed: Sequence[str]
    ) -> PollResult:
        dialect = self._context.dialect
        syntax = dialect.syntax
        search = self._cursor.begin()
        since = search.since[0]
        expiry_since = min(since, self._overdue_since or since)
        values = {
            "ns": self._context.namespace,
            "owner": owner,
            "queues": syntax.pack(names or ()),
            "has_all": int(names is None),
            "since": since,
            "expiry_since": expiry_since,
            "limited": syntax.pack(list(self._snapshot.partitions)),
            "keys": syntax.pack(list(self._snapshot.keys)),
        }
        if not search.is_complete:
            values["ids"] = syntax.pack_ids(claimed)
        statement = build_poll_query(
            syntax,
            binds_time=dialect.binds_time,
            with_partitions=bool(self._snapshot.partitions),
            is_full_scan=search.is_complete,
        )
        rows = [PollRow.read(syntax, row) for row in connection.execute(statement, values | dialect.time_parameters())]
        [database_time] = (row.at for row in rows if row.kind == "now")
        now = database_time or self._context.clock.now()
        self._cursor.end(search, (), now)

        result, snapshot = _read_poll(rows, now)
        if search.is_complete:
            self._has_running = any(row.kind == "running" for row in rows)
        if self._has_running:
            result.sweeps.add("reconcile")
        self._overdue_since = expiry_since if "expiry" in result.sweeps else None
        available_in = snapshot.available_in(self._context.partitions, to_micros(now))
        self._snapshot = snapshot
        result.limited.update(snapshot.partitions)
        for queue, seconds in available_in.items():
            result.due[queue] = min(seconds, result.due.get(queue, seconds))
        return result

    @reads
    def backlog(self, connection: Connection) -> Backlog:
        """Count the runs by state in every queue that is declared or has runs.

        This scans indexes, so call it a few times a minute rather than once per run.
        """
        now = self._context.now(connection)
        retrying = self._count_in_state(connection, RunState.RETRYING, runs.c.available_at > now)
        due_retries = self._count_in_state(connection, RunState.RETRYING, runs.c.available_at <= now)
        dead = self._count_in_state(connection, RunState.DEAD_LETTERED, runs.c.replayed_as.is_(None))
        waiting, running = self._count_by_queue(connection, WAITING_SQL, RUNNING_SQL, now=now)
        scheduled = self._count_scheduled(connection)
        query = _PauseState.select(queues).where(queues.c.namespace == self._context.namespace)
        declared = _PauseState.read_all(connection.execute(query).mappings())
        is_paused = {str(row.name): bool(row.is_paused) for row in declared}

        def build_counts(name: str) -> QueueCounts:
            counts = waiting.get(name, _Counts())
            return QueueCounts(
                ready=counts.ready,
                oldest_age=counts.oldest_age,
                scheduled=max(counts.total - counts.ready - retrying.get(name, 0), 0),
                retrying=retrying.get(name, 0),
                running=running.get(name, _Counts()).total,
                dead_lettered=dead.get(name, 0),
                ready_retries=min(due_retries.get(name, 0), counts.ready),
                is_paused=is_paused.get(name, False),
            )

        names = sorted({*is_paused, *waiting, *running, *dead})
        return Backlog(queues={name: build_counts(name) for name in names}, scheduled=scheduled)

    @reads
    def ready(self, connection: Connection) -> Mapping[str, int]:
        """Count the due runs of each queue that has any.

        The query uses index seeks to skip the runs that are due later, because there
        may be millions of them.
        """
        context = self._context
        names = self._find_names(connection)
        due = self._use_due_index(_QUEUE_COUNTS).where(as_indexed(WAITING_SQL))
        due = due.where(runs.c.queue.in_(names), runs.c.available_at <= context.now(connection))
        plain = due.where(runs.c.partition_key == "", runs.c.priority.in_(range(PRIORITIES)))
        partitioned = due.where(runs.c.partition_key > "")
        counts: Counter[str] = Counter()
        for row in _QueueCount.read_all(connection.execute(union_all(plain, partitioned)).mappings()):
            counts[str(row.queue)] += row.run_count
        return counts

    @reads
    def names(self, connection: Connection) -> Sequence[str]:
        """Return the names of the queues that are declared or have waiting runs, without counting."""
        return self._find_names(connection)

    def _find_names(self, connection: Connection) -> Sequence[str]:
        context = self._context
        names: set[str] = set()
        last = ""
        next_queue = self._use_due_index(select(runs.c.queue)).where(runs.c.queue > bindparam("last"))
        next_queue = next_queue.order_by(runs.c.queue).limit(1)
        if context.dialect.syntax.has_partial_indexes:  # Otherwise, this would read all finished runs.
            next_queue = next_queue.where(as_indexed(WAITING_SQL))
        while True:
            last = str(connection.execute(next_queue, {"last": last}).scalar() or "")
            if not last or last in names:  # A corrupt name can repeat, which hides later names.
                break
            names.add(last)
        declared = connection.scalars(select(queues.c.name).where(queues.c.namespace == context.namespace))
        names.update(map(str, declared))
        return sorted(names)

    def _use_due_index(self, query: Select[*tuple[Any, ...]]) -> Select[Any]:
        query = query.where(runs.c.namespace == self._context.namespace)
        return force_index(query, runs, "actorjobs_runs_due")

    def _count_by_queue(self, connection: Connection, *conditions: str, now: datetime) -> list[dict[str, _Counts]]:
        """Return the counts by queue, once per condition.

        Each condition must have its own index. All conditions are counted in one
        statement, because a run could change state between two statements.
        """
        in_namespace = runs.c.namespace == self._context.namespace
        is_due = runs.c.available_at <= now  # The index of waiting runs has their due times but not their states.
        queries: list[Select[Any]] = []
        for index, condition in enumerate(conditions):
            query = _ConditionCount.select(
                runs,
                condition_index=literal_column(str(index), Integer),
                total=func.count(),
                ready=func.count(case((is_due, 1))),
                oldest_due_at=func.min(case((is_due, runs.c.available_at))),
            )
            queries.append(query.where(in_namespace, as_indexed(condition)).group_by(runs.c.queue))
        counts: list[dict[str, _Counts]] = [{} for _ in conditions]
        for row in _ConditionCount.read_all(connection.execute(union_all(*queries)).mappings()):
            age = now - (row.oldest_due_at or now)
            counts[row.condition_index][str(row.queue)] = _Counts(row.total, row.ready, max(age.total_seconds(), 0.0))
        return counts

    def _count_scheduled(self, connection: Connection) -> int:
        """Count the scheduled runs from the index alone, which has no queue or due time."""
        query = select(func.count()).select_from(runs).where(runs.c.namespace == self._context.namespace)
        query = query.where(as_indexed(LISTED_SQL), runs.c.state == RunState.SCHEDULED.value)
        return int(connection.execute(force_index(query, runs, "actorjobs_runs_listed")).scalar_one())

    def _count_in_state(
        self, connection: Connection, state: RunState, *conditions: ColumnElement[bool]
    ) -> dict[str, int]:
        """Count the runs in a state, by queue."""
        in_state = (runs.c.namespace == self._context.namespace, as_indexed(LISTED_SQL), runs.c.state == state.value)
        query = force_index(_QUEUE_COUNTS.where(*in_state, *conditions), runs, "actorjobs_runs_listed")
        rows = _QueueCount.read_all(connection.execute(query).mappings())
        return {str(row.queue): row.run_count for row in rows}

    @reads
    def list(self, connection: Connection, *, count_waiting: bool = True) -> Sequence[QueueInfo]:
        """List the queues that are declared or have unfinished runs, sorted by name.

        Counting waiting runs is slow for a very large backlog. Pass
        `count_waiting=False` to skip it.
        """
        query = select(queues).where(queues.c.namespace == self._context.namespace)
        now = self._context.now(connection)
        waiting: dict[str, _Counts] = {}
        if count_waiting:
            running, waiting = self._count_by_queue(connection, RUNNING_SQL, WAITING_SQL, now=now)
        else:
            [running] = self._count_by_queue(connection, RUNNING_SQL, now=now)
        declared = {str(row["name"]): row for row in connection.execute(query).mappings()}

        def build_info(name: str) -> QueueInfo:
            counts = waiting.get(name, _Counts())
            settings = _row_to_queue(declared[name]) if name in declared else QueueInfo(name=name)
            return replace(
                settings,
                waiting=counts.total,
                ready=counts.ready,
                oldest_age=counts.oldest_age,
                running=running.get(name, _Counts()).total,
            )

        return [build_info(name) for name in sorted({*declared, *waiting, *running})]


def _read_poll(rows: Sequence[PollRow], now: datetime) -> tuple[PollResult, PartitionSnapshot]:
    """Sort the rows of a poll by kind. The result does not include the partitioned runs yet."""
    result = PollResult(due={}, limited=set(), queues={}, limits={}, cancel={}, sweeps=set(), is_dead=False)
    snapshot = PartitionSnapshot()
    for row in rows:
        seconds = 0.0 if row.at is None else (row.at - now).total_seconds()
        match row.kind:
            case "now":
                pass
            case "due":
                result.due[row.name] = seconds
            case "partition_key":
                snapshot.partitions[row.name].append(row.text or "")
            case "working":
                if seconds <= -RECENT_CLAIM_SECONDS:
                    limit_keys = PartitionKey.parse(row.name).limit_keys
                    snapshot.running.update(dict.fromkeys(limit_keys, row.number or 0))
            case "key":
                snapshot.states[row.name] = row.text
            case "paused" | "scaled":
                is_paused = row.kind == "paused"
                queue = {"name": row.name, "is_paused": is_paused, "concurrency": row.number, "reason": row.text}
                result.queues[row.name] = _row_to_queue(queue)
            case "limit":
                result.limits[row.name] = row_to_setting({"name": row.name, "rule": row.text, "reason": None}).rule
            case "dead":
                result.is_dead = True
            case "running":
                if row.name:
                    result.cancel[row.name] = bool(row.number)
            case "schedules":
                if row.at is not None and seconds < SOON_SECONDS:
                    result.sweeps.add(row.kind)
            case _:
                result.sweeps.add(row.kind)
    return result, snapshot


@dataclass(frozen=True)
class _QueueRow(TypedRow):
    name: str
    is_paused: bool
    concurrency: int | None
    reason: str | None


def _row_to_queue(values: Values) -> QueueInfo:
    """Convert a row to queue settings, without run counts."""
    values, corruption = sanitize_row(queues, values)
    row = _QueueRow.read(values)
    concurrency = row.concurrency
    if concurrency is not None and not 0 < concurrency <= MAX_CONCURRENCY:
        concurrency = None
        corruption = [*corruption, f"concurrency must be between 1 and {MAX_CONCURRENCY}"]
    return QueueInfo(
        name=row.name,
        is_paused=bool(row.is_paused),
        concurrency=concurrency,
        reason="; ".join(corruption) or row.reason,
    )
