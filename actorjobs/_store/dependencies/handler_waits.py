"""Record the waits of running handlers, and find what they need.

A handler's wait exists only in its worker's memory, so the worker records the waits that
last in `actorjobs_waits`. The store already knows what an awaited run needs in turn.

A row counts only while its attempt is running, so a crash cannot leave a false wait.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from datetime import datetime
from operator import attrgetter
from typing import Any, NamedTuple

from sqlalchemy import Connection, select

from actorjobs._jobs.limits.partition_key import PartitionKey
from actorjobs._model.lifecycle import TERMINAL, WAITING
from actorjobs._model.run import BLOCKED_UNTIL, BatchState, RunState, is_run_id, parse_batch_id
from actorjobs._model.wait_graph import (
    CONCURRENCY_LIMIT,
    MAX_BRANCHES,
    DuplicateWait,
    HandlerWait,
    NeededRun,
    WaitGraph,
    WaitingHandler,
)
from actorjobs._store.context import Repository, StoreContext, reads, writes
from actorjobs._store.dependencies.batches import LIVE, callback_batch_ids
from actorjobs._store.dependencies.duplicate_waits import find_awaited_duplicates
from actorjobs._store.dependencies.graph import find_pending_dependencies
from actorjobs._store.limits.ordering import find_heads
from actorjobs._store.limits.overrides import compute_usage
from actorjobs._store.schema.bulk import MAX_LIST_SIZE, delete_rows, fetch_among, insert_rows
from actorjobs._store.schema.columns import Values, among, force_index, id_text, is_found
from actorjobs._store.schema.tables import (
    IS_UNFINISHED_BATCH,
    WAITING_FOR_MESSAGE,
    WAITING_FOR_RUN,
    WAITING_IN_HANDLER,
    batches,
    runs,
    waits,
)
from actorjobs._support.sequences import batched


class _WaitKey(NamedTuple):
    """The primary key of a handler's wait, which holds all of its values.

    The tabs keep it from matching the name of a journal entry or a message.
    """

    run_id: str
    name: str
    source: str

    @classmethod
    def from_wait(cls, wait: HandlerWait) -> _WaitKey:
        return cls(wait.run_id, f"\t{wait.attempt}\t{wait.depth}", f"\t{wait.awaited_id}")

    def to_wait(self) -> HandlerWait:
        attempt, depth = self.name.split()
        return HandlerWait(self.run_id, int(attempt), int(depth), self.source.strip())


class _Run(NamedTuple):
    """A run that waits or is needed. A graph can have thousands, which a `TypedRow` would slow down."""

    id: str
    namespace: str
    state: str
    queue: str
    job: str
    attempt: int
    available_at: datetime
    partition_key: str
    order_key: str | None
    replayed_as: str | None
    claimed_by: str | None
    claimed_at: datetime | None

    @property
    def limit_keys(self) -> Collection[str]:
        return PartitionKey.parse(self.partition_key).limit_keys if self.partition_key else ()

    def is_running(self, attempt: int) -> bool:
        return self.state == RunState.RUNNING and self.attempt == attempt


_RUNS = select(*runs.c[_Run._fields]).where(among(runs.c.id))
_RECORDED = select(*waits.c[_WaitKey._fields]).where(waits.c.state == WAITING_IN_HANDLER)
_RECORDED_WITH_RUNS = _RECORDED.add_columns(*runs.c["namespace", "state", "attempt"]).join(
    runs, runs.c.id == waits.c.run_id
)
_DURABLE_WAITS = select(waits).where(waits.c.state.in_([WAITING_FOR_RUN, WAITING_FOR_MESSAGE]))
_MEMBERS = force_index(select(runs.c.id, runs.c.batch), runs, "actorjobs_runs_batch")
_MEMBERS_BY_STATE = {state: _MEMBERS.where(runs.c.state == state.value) for state in LIVE}
_IS_MEMBER = runs.c.batch == id_text(batches.c.id)
_BATCHES = select(
    *batches.c["id", "name", "filler_id", "state"],
    *(
        is_found(members.with_only_columns(runs.c.id).where(_IS_MEMBER).offset(MAX_BRANCHES)).label(f"has_many_{state}")
        for state, members in _MEMBERS_BY_STATE.items()
    ),
).where(IS_UNFINISHED_BATCH)
_NESTED_BATCHES = select(batches.c.id, batches.c.parent).where(IS_UNFINISHED_BATCH)


class HandlerWaits(Repository):
    """The waits of running handlers, available as `store.handler_waits`."""

    @writes
    def record(self, connection: Connection, begun: Collection[HandlerWait], ended: Collection[HandlerWait]) -> None:
        """Add and remove waits. Repeating a call changes nothing."""
        delete_rows(connection, waits, (_WaitKey.from_wait(wait)._asdict() for wait in sorted(ended)))
        values = {"awaited_id": None, "state": WAITING_IN_HANDLER}
        rows = [_WaitKey.from_wait(wait)._asdict() | values for wait in sorted(begun)]
        insert_rows(connection, self._context.dialect.insert_or_ignore(waits), rows)

    async def delete_stale(self) -> None:
        """Delete the waits whose attempts have ended without removing them."""
        stale = await self._find_stale()
        if stale:
            await self.record((), stale)

    @reads
    def _find_stale(self, connection: Connection) -> list[HandlerWait]:
        stale: list[HandlerWait] = []
        rows: Sequence[Any] = connection.execute(_RECORDED_WITH_RUNS).all()
        for *key, namespace, state, attempt in rows:
            wait = _WaitKey(*key).to_wait()
            if namespace == self._context.namespace and (state, attempt) != (RunState.RUNNING, wait.attempt):
                stale.append(wait)
        return stale

    @reads
    def has_waits(self, connection: Connection, run_ids: Collection[str]) -> bool:
        """Return whether any of these runs has a recorded wait."""
        return bool(fetch_among(connection, _RECORDED, waits.c.run_id, run_ids))

    @reads
    def load(self, connection: Connection, own: Sequence[HandlerWait] = (), owner: str | None = None) -> WaitGraph:
        """Load the graph of the whole namespace. The `own` waits of a worker replace those that it has recorded."""
        reader = _GraphReader(self._context, connection)
        reader.add_waits(own)
        reader.add_recorded_waits(except_owner=owner)
        reader.follow_needs()
        reader.add_limits()
        return reader.graph

    @reads
    def load_part(self, connection: Connection, own: Sequence[HandlerWait]) -> WaitGraph:
        """Load only what these waits need, up to the handlers of other workers."""
        reader = _GraphReader(self._context, connection)
        reader.add_waits(own)
        reader.follow_needs()
        return reader.graph

    @reads
    def find_duplicate_wait(self, connection: Connection, run_id: str) -> DuplicateWait | None:
        """Return the started duplicate that a blocked run waits for, if there is one."""
        duplicate_id = find_awaited_duplicates(connection, [run_id], current=True).get(run_id)
        if duplicate_id is None:
            return None
        reader = _GraphReader(self._context, connection)
        reader.graph.add_need(run_id, duplicate_id)
        reader.add_recorded_waits(except_owner=None)
        reader.follow_needs()
        return DuplicateWait(duplicate_id, is_mutual=reader.graph.is_needed_by(run_id, duplicate_id))


class _GraphReader:
    """One read of a `WaitGraph`."""

    def __init__(self, context: StoreContext, connection: Connection) -> None:
        self._context = context
        self._connection = connection
        self.graph = WaitGraph(context.now(connection))
        self._runs: dict[str, _Run] = {}
        self._fetched: set[str] = set()
        self._unstarted: dict[str, _Run] = {}

    def add_waits(self, own: Sequence[HandlerWait]) -> None:
        """Add waits that are known to be in progress. With `complete_in`, their runs may have finished."""
        self._fetch(*((wait.run_id, wait.awaited_id) for wait in own))
        for wait in own:
            self._add_wait(wait)

    def add_recorded_waits(self, except_owner: str | None) -> None:
        recorded = [_WaitKey(*row).to_wait() for row in self._connection.execute(_RECORDED).all()]
        self._fetch(*((wait.run_id, wait.awaited_id) for wait in recorded))
        for wait in recorded:
            run = self._runs.get(wait.run_id)
            if run is not None and run.is_running(wait.attempt) and run.claimed_by != except_owner:
                self._add_wait(wait)

    def _add_wait(self, wait: HandlerWait) -> None:
        run = self._runs.get(wait.run_id)
        if run is not None:
            self._name(run)
            self.graph.add_wait(wait, WaitingHandler(run.queue, run.claimed_by, run.claimed_at or self.graph.now))

    def _fetch(self, *groups: Iterable[str]) -> None:
        ids = set[str]().union(*groups) - self._fetched
        self._fetched |= ids
        for page in batched(sorted(ids), MAX_LIST_SIZE):
            for row in self._connection.execute(_RUNS, {"ids": page}).all():
                run = _Run._make(row)
                is_corrupt = not isinstance(run.available_at, datetime)  # pyright: ignore[reportUnnecessaryIsInstance]
                if run.namespace == self._context.namespace and not is_corrupt:
                    self._runs[run.id] = run

    def _name(self, run: _Run) -> None:
        self.graph.labels[run.id] = f"run {run.id} ({run.job})"
        self.graph.states[run.id] = run.state

    def follow_needs(self) -> None:
        """Add everything that the awaited runs and batches need, a level at a time."""
        graph = self.graph
        seen: set[str] = set()
        level = set[str]().union(*graph.edges.values())
        while level := level - seen:
            seen |= level
            self._fetch(level)
            found = [self._runs[run_id] for run_id in sorted(level & self._runs.keys())]
            needs = [*self._find_run_needs(found), *self._find_other_needs(level - self._runs.keys())]
            for source, target in needs:
                graph.add_need(source, target)
            level = {target for _, target in needs}
        for run in sorted(self._unstarted.values(), key=attrgetter("available_at", "id")):
            graph.needed.append(NeededRun(run.id, run.queue, run.job, run.partition_key, run.available_at))

    def _find_run_needs(self, found: Sequence[_Run]) -> Iterator[tuple[str, str]]:
        """Yield each of these runs with each thing that it needs."""
        blocked: list[str] = []
        unstarted: dict[str, _Run] = {}
        for run in found:
            self._name(run)
            if run.state in TERMINAL:
                if run.replayed_as and run.state != RunState.SUCCEEDED:
                    yield run.id, run.replayed_as
            elif run.state in WAITING and run.available_at < BLOCKED_UNTIL:
                unstarted[run.id] = run
            elif run.state in WAITING and run.id not in self.graph.edges:  # One query follows a whole chain.
                blocked.append(run.id)
        yield from find_pending_dependencies(self._connection, blocked)
        yield from find_awaited_duplicates(self._connection, blocked, current=True).items()
        yield from self._find_durable_needs([run.id for run in unstarted.values() if run.attempt])

        ordered = [run.id for run in unstarted.values() if run.order_key]
        heads = find_heads(self._context.dialect.syntax, self._connection, ordered, {"ns": self._context.namespace})
        for run_id, head in heads.items():
            if head.id != run_id:
                del unstarted[run_id]
                yield run_id, head.id
        self._unstarted |= unstarted

    def _find_durable_needs(self, run_ids: Collection[str]) -> Iterator[tuple[str, str]]:
        for row in fetch_among(self._connection, _DURABLE_WAITS, waits.c.run_id, run_ids):
            target = row["awaited_id"]
            if target is None:
                target = f"{row['run_id']} {row['source']}"
                self.graph.labels[target] = f"the message {row['source']!r}"
            yield row["run_id"], target

    def _find_other_needs(self, nodes: set[str]) -> Iterator[tuple[str, str]]:
        """Yield each batch or alias among these nodes with each thing that it needs."""
        ids = set(filter(is_run_id, nodes))
        yield from self._context.resolve_aliases(self._connection, ids).items()
        found = fetch_among(self._connection, _BATCHES, batches.c.id, ids)
        for batch in found:
            self.graph.labels[batch["id"]] = f"batch {batch['id']} ({batch['name']})"
            if batch["state"] == BatchState.OPEN and batch["filler_id"]:
                yield batch["id"], batch["filler_id"]
        batch_ids = [batch["id"] for batch in found]
        yield from find_pending_dependencies(self._connection, batch_ids)  # These are its adopted runs.
        for nested in fetch_among(self._connection, _NESTED_BATCHES, batches.c.parent, batch_ids):
            yield nested["parent"], nested["id"]
        for member in self._fetch_members(found):
            yield parse_batch_id(member["batch"]), member["id"]

    def _fetch_members(self, found: Sequence[Values]) -> Iterator[Values]:
        """Yield the callbacks of batches, and up to `MAX_BRANCHES` members for each unfinished state."""
        for state, members in _MEMBERS_BY_STATE.items():
            small: list[str] = []
            for batch in found:
                small += callback_batch_ids(batch["id"])
                if batch[f"has_many_{state}"]:
                    first = members.where(runs.c.batch == batch["id"]).order_by(runs.c.id).limit(MAX_BRANCHES)
                    yield from self._connection.execute(first).mappings().all()
                else:
                    small.append(batch["id"])
            yield from fetch_among(self._connection, members, runs.c.batch, small)

    def add_limits(self) -> None:
        """Lead from each needed run to the waiting handlers that have used up one of its concurrency limits."""
        graph = self.graph
        holders = defaultdict[str, list[str]](list)
        for run_id in graph.handlers:
            for key in self._runs[run_id].limit_keys:
                holders[key].append(run_id)
        takers = defaultdict[str, list[str]](list)
        for run in self._unstarted.values():
            if run.available_at <= graph.now:
                for key in holders.keys() & run.limit_keys:
                    takers[key].append(run.id)
        if not takers:
            return
        for usage in compute_usage(self._connection, self._context, sorted(takers), Counter()):
            if usage.rule.concurrency and len(holders[usage.key]) >= usage.rule.concurrency:
                node = f"limit {usage.key}"
                graph.labels[node] = CONCURRENCY_LIMIT
                for run_id in takers[usage.key]:
                    graph.add_need(run_id, node)
                for run_id in holders[usage.key]:
                    graph.add_need(node, run_id)
