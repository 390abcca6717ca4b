"""Queue settings, run counts and the worker's poll."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any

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

from actorjobs._jobs.options.queue import MAX_CONCURRENCY
from actorjobs._jobs.partition_key import PartitionKey
from actorjobs._model.run import RunState
from actorjobs._store.context import Repository, StoreContext, reads, sanitize_text
from actorjobs._store.limits.overrides import row_to_setting
from actorjobs._store.queues.poll import RECENT_CLAIM_SECONDS, PartitionSnapshot, build_poll_query
from actorjobs._store.records import SOON_SECONDS, PollResult, QueueInfo
from actorjobs._store.reports import Backlog, QueueCounts
from actorjobs._store.schema.columns import Values, force_index, to_micros
from actorjobs._store.schema.tables import LISTED_SQL, RUNNING_SQL, WAITING_SQL, as_indexed, queues, runs
from actorjobs._store.sql.corruption import sanitize_row
from actorjobs._store.sql.scan_cursor import PRIORITIES, ScanCursor

FULL_SCAN_SHARE = 0.02
"""The maximum fraction of a worker's time spent on polls that scan the whole index.

The fraction is small because a thousand idle workers may all be polling.
"""


_Counts = defaultdict[str, tuple[int, int, float]]
"""By queue, the number of runs, the number of due runs, and the oldest due run's age in seconds."""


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

    @reads
    def poll(
        self, connection: Connection, owner: str, names: Sequence[str] | None, claimed: Sequence[str] = ()
    ) -> PollResult:
        """Fetch due times, settings, cancellations and pending sweeps for a worker.

        Due times are reported for the queues in `names`, or for all queues if `names`
        is `None`. Between full scans, only the runs in `claimed` are checked for cancellations.
        """
        dialect = self._context.dialect
        clock = self._context.clock
        search = self._cursor.begin()
        values = {"ns": self._context.namespace, "owner": owner, "queues": dialect.syntax.pack(names or ())}
        since = search.since[0]
        expiry_since = min(since, self._overdue_since or since)
        values |= {"since": since, "expiry_since": expiry_since, "has_all": int(names is None)}
        values |= {
            "limited": dialect.syntax.pack(list(self._snapshot.partitions)),
            "keys": dialect.syntax.pack(list(self._snapshot.keys)),
        }
        if not search.is_complete:
            values["ids"] = dialect.syntax.pack_ids(claimed)
        statement = build_poll_query(
            dialect.syntax,
            binds_time=dialect.binds_time,
            with_partitions=bool(self._snapshot.partitions),
            is_full_scan=search.is_complete,
        )
        rows = connection.execute(statement, values | dialect.time_parameters())
        entries: list[tuple[Any, ...]] = [tuple(row) for row in rows]
        [moment] = (entry[-1] for entry in entries if entry[0] == "now")
        to_datetime = dialect.syntax.to_datetime
        now = clock.now() if dialect.binds_time else to_datetime(moment)
        self._cursor.end(search, (), now)
        result = PollResult(due={}, limited=set(), queues={}, limits={}, cancel={}, sweeps=set(), is_dead=False)
        if search.is_complete:
            self._has_running = any(entry[0] == "running" for entry in entries)
        if self._has_running:
            result.sweeps.add("reconcile")
        snapshot = PartitionSnapshot()
        for kind, name, text, number, at in entries:
            seconds = 0.0 if at is None else (to_datetime(at) - now).total_seconds()
            match kind:
                case "due":
                    result.due[name] = seconds
                case "partition_key":
                    snapshot.partitions[name].append(text)
                case "working":
                    if seconds <= -RECENT_CLAIM_SECONDS:
                        snapshot.running.update(dict.fromkeys(PartitionKey.parse(name).limit_keys, number))
                case "key":
                    snapshot.states[name] = text
                case "paused" | "scaled":
                    queue = {"name": name, "is_paused": kind == "paused", "concurrency": number, "reason": text}
                    result.queues[name] = _row_to_queue(queue)
                case "limit":
                    result.limits[name] = row_to_setting({"name": name, "rule": text, "reason": None}).rule
                case "dead":
                    result.is_dead = True
                case "running":
                    if name:
                        result.cancel[name] = bool(number)
                case "now":
                    pass
                case _:
                    if kind != "schedules" or (at is not None and seconds < SOON_SECONDS):
                        result.sweeps.add(kind)
        self._overdue_since = expiry_since if "expiry" in result.sweeps else None
        available_in = snapshot.available_in(self._context.partitions, to_micros(now))
        self._snapshot = snapshot
        result.limited.update(snapshot.partitions)
        result.due |= {queue: min(seconds, result.due.get(queue, seconds)) for queue, seconds in available_in.items()}
        return result

    @reads
    def backlog(self, connection: Connection) -> Backlog:
        """Count the runs by state in every queue that is declared or has runs.

        This scans indexes, so call it a few times a minute rather than once per run.
        """
        now = self._context.now(connection)
        retrying = self._count_in_state(connection, RunState.RETRYING, runs.c.available_at > now)
        due_retries = self._count_in_state(connection, RunState.RETRYING, runs.c.available_at <= now)
        dead = self._count_in_state(connection, RunState.DEAD_LETTERED)
        waiting, running = self._count_by_queue(connection, WAITING_SQL, RUNNING_SQL, now=now)
        scheduled = self._count_scheduled(connection)
        query = select(queues.c.name, queues.c.is_paused).where(queues.c.namespace == self._context.namespace)
        is_paused = {str(row.name): bool(row.is_paused) for row in connection.execute(query)}

        def build_counts(name: str) -> QueueCounts:
            total, ready, age = waiting[name]
            return QueueCounts(
                ready=ready,
                oldest_age=age,
                scheduled=max(total - ready - retrying.get(name, 0), 0),
                retrying=retrying.get(name, 0),
                running=running[name][0],
                dead_lettered=dead.get(name, 0),
                ready_retries=min(due_retries.get(name, 0), ready),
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
        due = self._select_from_index(runs.c.queue, func.count()).where(as_indexed(WAITING_SQL)).group_by(runs.c.queue)
        due = due.where(runs.c.queue.in_(names), runs.c.available_at <= context.now(connection))
        plain = due.where(runs.c.partition_key == "", runs.c.priority.in_(range(PRIORITIES)))
        partitioned = due.where(runs.c.partition_key > "")
        counts: Counter[str] = Counter()
        for queue, count in map(tuple[Any, ...], connection.execute(union_all(plain, partitioned))):
            counts[str(queue)] += count
        return counts

    @reads
    def names(self, connection: Connection) -> Sequence[str]:
        """Return the names of the queues that are declared or have waiting runs, without counting."""
        return self._find_names(connection)

    def _find_names(self, connection: Connection) -> Sequence[str]:
        context = self._context
        names: set[str] = set()
        last = ""
        next_queue = self._select_from_index(runs.c.queue).where(runs.c.queue > bindparam("last"))
        next_queue = next_queue.order_by(runs.c.queue).limit(1)
        if context.dialect.syntax.has_partial_indexes:  # Otherwise, this would read all finished runs.
            next_queue = next_queue.where(as_indexed(WAITING_SQL))
        while (last := str(connection.execute(next_queue, {"last": last}).scalar() or "")) and last not in names:
            names.add(last)  # A corrupt name can repeat, which ends the loop and hides later names.
        names.update(map(str, connection.scalars(select(queues.c.name).where(queues.c.namespace == context.namespace))))
        return sorted(names)

    def _select_from_index(self, *columns: Any) -> Select[Any]:
        query = select(*columns).where(runs.c.namespace == self._context.namespace)
        return force_index(query, runs, "actorjobs_runs_due")

    def _count_by_queue(self, connection: Connection, *conditions: str, now: datetime) -> list[_Counts]:
        """Return the counts by queue, once per condition.

        Each condition must have its own index. All conditions are counted in one
        statement, because a run could change state between two statements.
        """
        in_namespace = runs.c.namespace == self._context.namespace
        is_due = runs.c.available_at <= now  # The index of waiting runs has their due times but not their states.
        stats = func.count(case((is_due, 1))), func.min(case((is_due, runs.c.available_at)))
        queries = [
            select(literal_column(str(index), Integer), runs.c.queue, func.count(), *stats)
            .where(in_namespace, as_indexed(condition))
            .group_by(runs.c.queue)
            for index, condition in enumerate(conditions)
        ]
        counts = [_Counts(lambda: (0, 0, 0.0)) for _ in conditions]
        for index, queue, total, ready, since in map(tuple[Any, ...], connection.execute(union_all(*queries))):
            counts[index][str(queue)] = total, ready, max((now - (since or now)).total_seconds(), 0.0)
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
        query = select(runs.c.queue, func.count()).where(*in_state, *conditions).group_by(runs.c.queue)
        rows: Sequence[Any] = connection.execute(force_index(query, runs, "actorjobs_runs_listed")).all()
        return {str(row[0]): row[1] for row in rows}

    @reads
    def list(self, connection: Connection, *, count_waiting: bool = True) -> Sequence[QueueInfo]:
        """List the queues that are declared or have unfinished runs, sorted by name.

        Counting waiting runs is slow for a very large backlog. Pass
        `count_waiting=False` to skip it.
        """
        query = select(queues).where(queues.c.namespace == self._context.namespace)
        conditions = [RUNNING_SQL, WAITING_SQL] if count_waiting else [RUNNING_SQL]
        now = self._context.now(connection)
        running, *rest = self._count_by_queue(connection, *conditions, now=now)
        waiting = rest[0] if rest else _Counts(lambda: (0, 0, 0.0))
        declared = {str(row["name"]): row for row in connection.execute(query).mappings()}

        def build_info(name: str) -> QueueInfo:
            total, ready, age = waiting[name]
            settings = _row_to_queue(declared.get(name, {"name": name}))
            return replace(settings, waiting=total, ready=ready, oldest_age=age, running=running[name][0])

        return [build_info(name) for name in sorted({*declared, *waiting, *running})]


def _row_to_queue(row: Values) -> QueueInfo:
    """Convert a row to queue settings, without run counts."""
    row, corruption = sanitize_row(queues, row)
    concurrency = row.get("concurrency")
    if concurrency is not None and not 0 < concurrency <= MAX_CONCURRENCY:
        concurrency = None
        corruption = [*corruption, f"concurrency must be between 1 and {MAX_CONCURRENCY}"]
    return QueueInfo(
        name=row["name"],
        is_paused=bool(row.get("is_paused", False)),
        concurrency=concurrency,
        reason="; ".join(corruption) or row.get("reason"),
    )
