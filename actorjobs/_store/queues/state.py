"""Queues: the settings of operators, and the numbers of runs in each queue."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import datetime
from typing import Any, Final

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
from actorjobs._jobs.partitions import parse_limit_keys
from actorjobs._model.run import RunState
from actorjobs._store.context import Repository, StoreContext, reads, sanitize_text
from actorjobs._store.limits.overrides import row_to_setting
from actorjobs._store.queues.poll import RECENT_CLAIM_SECONDS, PartitionSnapshot, build_poll_query
from actorjobs._store.records import SOON_SECONDS, Backlog, PollResult, QueueCounts, QueueInfo
from actorjobs._store.schema.columns import to_micros
from actorjobs._store.schema.tables import LISTED_SQL, RUNNING_SQL, WAITING_SQL, as_indexed, queues, runs
from actorjobs._store.sql.rows import Row, sanitize_row
from actorjobs._store.sql.scan_cursor import PRIORITIES, scan_cursor

WHOLE_SHARE = 0.02
"""A worker spends at most this part of its time on looks that read the whole index. It is small, because a thousand
idle workers may all do this."""


class QueueStore(Repository):
    """`store.queues`."""

    def __init__(self, core: StoreContext) -> None:
        super().__init__(core)
        self._cursor = scan_cursor(core.clock, full_scan_share=WHOLE_SHARE)
        self._lanes = PartitionSnapshot()
        """By the last look. The next one follows the same queues and keys."""

    async def declare(self, names: Sequence[str]) -> None:
        """Make sure that these queues have rows."""
        rows = [{"namespace": self._context.namespace, "name": name} for name in sorted(names)]
        if rows:
            statement = self._context.dialect.insert_or_ignore(queues)
            await self._context.database.write(lambda connection: connection.execute(statement, rows))

    async def set(
        self, name: str, *, is_paused: bool | None = None, concurrency: int | None = None, reason: str | None = None
    ) -> QueueInfo:
        """Change the settings that are not None. `reason` is why the queue is paused. A `concurrency` of 0 means as
        declared by the application."""
        await self.declare([name])
        values: dict[str, Any] = {}
        if is_paused is not None:
            values |= {"is_paused": is_paused, "reason": sanitize_text(reason) if is_paused else None}
        if concurrency is not None:
            values["concurrency"] = concurrency or None
        mine = and_(queues.c.namespace == self._context.namespace, queues.c.name == name)

        def work(connection: Connection) -> QueueInfo:
            if values:
                connection.execute(update(queues).where(mine).values(**values))
            return _queue_of(connection.execute(select(queues).where(mine)).mappings().one())

        return await self._context.database.write(work)

    @reads
    def poll(self, connection: Connection, owner: str, names: Sequence[str] | None) -> PollResult:
        """What a worker has to know again and again, of these queues among others. None stands for all queues."""
        dialect, clock, search = self._context.dialect, self._context.clock, self._cursor.begin()
        values = {"ns": self._context.namespace, "owner": owner, "queues": dialect.syntax.pack(names or ())}
        values |= {"since": search.since[0], "is_whole": int(search.is_complete), "has_all": int(names is None)}
        values |= {
            "limited": dialect.syntax.pack([*self._lanes.partitions]),
            "keys": dialect.syntax.pack([*self._lanes.keys]),
        }
        statement = build_poll_query(
            dialect.syntax, binds_time=dialect.binds_time, with_partitions=bool(self._lanes.partitions)
        )
        rows = connection.execute(statement, {**values, "now": clock.now()} if dialect.binds_time else values)
        facts: list[tuple[Any, ...]] = [*map(tuple, rows)]
        [moment] = (one[-1] for one in facts if one[0] == "now")
        to_datetime = dialect.syntax.to_datetime
        now = clock.now() if dialect.binds_time else to_datetime(moment)
        self._cursor.end(search, (), now)
        look = PollResult(due={}, limited=set(), queues={}, limits={}, cancel={}, sweeps=set(), is_dead=False)
        partitions = PartitionSnapshot()
        for kind, name, told, number, at in facts:
            seconds = 0.0 if at is None else (to_datetime(at) - now).total_seconds()
            match kind:
                case "due":
                    look.due[name] = seconds
                case "partition_key":
                    partitions.partitions[name].append(told)
                case "working":
                    if seconds <= -RECENT_CLAIM_SECONDS:
                        partitions.working.update(dict.fromkeys(parse_limit_keys(name), number))
                case "key":
                    partitions.states[name] = told
                case "paused" | "scaled":
                    queue = {"name": name, "is_paused": kind == "paused", "concurrency": number, "reason": told}
                    look.queues[name] = _queue_of(queue)
                case "limit":
                    look.limits[name] = row_to_setting({"name": name, "rule": told, "reason": None}).rule
                case "dead":
                    look.is_dead = True
                case "cancel":
                    look.cancel[name] = told
                case "now":
                    pass
                case _:
                    if kind != "schedules" or (at is not None and seconds < SOON_SECONDS):
                        look.sweeps.add(kind)
        self._lanes, available_in = partitions, partitions.available_in(self._context.partitions, to_micros(now))
        look.limited.update(partitions.partitions)
        look.due |= {queue: min(seconds, look.due.get(queue, seconds)) for queue, seconds in available_in.items()}
        return look

    @reads
    def backlog(self, connection: Connection) -> Backlog:
        """What waits and what is stuck, for every queue that is declared or has runs.

        It counts rows by their indexes: call it a few times a minute, not for every run."""
        now = self._context.now(connection)
        retrying = self._listed(connection, RunState.RETRYING, runs.c.available_at > now)
        again = self._listed(connection, RunState.RETRYING, runs.c.available_at <= now)
        dead = self._listed(connection, RunState.DEAD_LETTERED)
        waiting, running = self._by_queue(connection, WAITING_SQL, RUNNING_SQL, stats=_due(now))
        declared = connection.execute(
            select(queues.c.name).where(queues.c.namespace == self._context.namespace)
        ).scalars()

        def of(name: str) -> QueueCounts:
            all_, ready, since = waiting[name]
            return QueueCounts(
                ready=ready,
                oldest_age=_age(since, now),
                scheduled=max(all_ - ready - retrying.get(name, 0), 0),
                retrying=retrying.get(name, 0),
                running=running[name][0],
                dead_lettered=dead.get(name, 0),
                again=min(again.get(name, 0), ready),
            )

        names = sorted({*map(str, declared), *waiting, *running, *dead})
        return Backlog(queues={name: of(name) for name in names})

    @reads
    def ready(self, connection: Connection) -> Mapping[str, int]:
        """How many runs are due, for each queue that has some. It seeks past those that are due later, of which there
        may be millions."""
        core = self._context

        def waiting(*columns: Any) -> Select[Any]:
            query = select(*columns).where(runs.c.namespace == core.namespace, as_indexed(WAITING_SQL))
            found: Select[Any] = core.dialect.index_hint(query, runs, "actorjobs_runs_due")
            return found

        names, last = set[str](), ""
        following = waiting(runs.c.queue).where(runs.c.queue > bindparam("last")).order_by(runs.c.queue).limit(1)
        while (last := str(connection.execute(following, {"last": last}).scalar() or "")) and last not in names:
            names.add(last)  # a damaged name may come again, and hide those behind it
        names.update(map(str, connection.scalars(select(queues.c.name).where(queues.c.namespace == core.namespace))))
        due = waiting(runs.c.queue, func.count()).group_by(runs.c.queue)
        due = due.where(runs.c.queue.in_(sorted(names)), runs.c.available_at <= core.now(connection))
        plain, partitioned = (
            due.where(runs.c.partition_key == "", runs.c.priority.in_(range(PRIORITIES))),
            due.where(runs.c.partition_key > ""),
        )
        counts = Counter[str]()
        for queue, count in map(tuple[Any, ...], connection.execute(union_all(plain, partitioned))):
            counts[str(queue)] += count
        return counts

    def _by_queue(
        self, connection: Connection, *conditions: str, stats: Sequence[ColumnElement[Any]] = ()
    ) -> list[Mapping[str, Sequence[Any]]]:
        """For each of these conditions, which have an index of their own, the number of runs by queue, and other
        stats. In one statement, because a run may go from one part to another between two."""
        mine = runs.c.namespace == self._context.namespace
        parts: list[Select[Any]] = [
            select(literal_column(str(part), Integer), runs.c.queue, func.count(), *stats)
            .where(mine, as_indexed(condition))
            .group_by(runs.c.queue)
            for part, condition in enumerate(conditions)
        ]
        found = [defaultdict[str, Sequence[Any]](lambda: _NONE) for _ in conditions]
        for part, queue, *numbers in map(tuple[Any, ...], connection.execute(union_all(*parts))):
            found[part][str(queue)] = numbers
        return [*found]

    def _listed(self, connection: Connection, state: RunState, *conditions: ColumnElement[bool]) -> dict[str, int]:
        """The number of runs in this state, by queue."""
        mine = (runs.c.namespace == self._context.namespace, as_indexed(LISTED_SQL), runs.c.state == state.value)
        query = select(runs.c.queue, func.count()).where(*mine, *conditions).group_by(runs.c.queue)
        found: Sequence[Any] = connection.execute(
            self._context.dialect.index_hint(query, runs, "actorjobs_runs_listed")
        ).all()
        return {str(row[0]): row[1] for row in found}

    @reads
    def list(self, connection: Connection, *, count_waiting: bool = True) -> Sequence[QueueInfo]:
        """Every queue that is declared or has runs that wait or run, by name. To count those that wait takes long if
        there are very many."""
        rows = select(queues).where(queues.c.namespace == self._context.namespace)
        conditions = [RUNNING_SQL, WAITING_SQL] if count_waiting else [RUNNING_SQL]
        now = self._context.now(connection)
        running, *more = self._by_queue(connection, *conditions, stats=_due(now))
        waiting = more[0] if more else defaultdict[str, Sequence[Any]](lambda: _NONE)
        known = {str(row["name"]): row for row in connection.execute(rows).mappings()}

        def of(name: str) -> QueueInfo:
            all_, ready, since = waiting[name]
            numbers = {"waiting": all_, "ready": ready, "oldest_age": _age(since, now), "running": running[name][0]}
            return replace(_queue_of(known.get(name, {"name": name})), **numbers)

        return [of(name) for name in sorted({*known, *waiting, *running})]


_NONE: Final = (0, 0, None)
"""The numbers of a queue without runs."""


def _due(now: datetime) -> Sequence[ColumnElement[Any]]:
    """How many of the waiting runs are due, and since when the first of them is. Their index has this, but not their
    states."""
    is_due = runs.c.available_at <= now
    return func.count(case((is_due, 1))), func.min(case((is_due, runs.c.available_at)))


def _age(since: datetime | None, now: datetime) -> float:
    return 0.0 if since is None else max((now - since).total_seconds(), 0.0)


def _queue_of(row: Row) -> QueueInfo:
    """Its settings, without the numbers of runs."""
    row, corruption = sanitize_row(queues, row)
    concurrency = row.get("concurrency")
    if concurrency is not None and not 0 < concurrency <= MAX_CONCURRENCY:
        concurrency, corruption = None, [*corruption, f"concurrency lies between 1 and {MAX_CONCURRENCY}"]
    return QueueInfo(
        name=row["name"],
        is_paused=bool(row.get("is_paused", False)),
        concurrency=concurrency,
        reason="; ".join(corruption) or row.get("reason"),
    )
