"""Traverse the dependency graph of runs and batches.

A run can depend on runs and batches. A batch depends on its runs and its child batches.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple, TypeVar

from sqlalchemy import (
    CTE,
    Column,
    ColumnElement,
    Connection,
    FromClause,
    Integer,
    Select,
    and_,
    bindparam,
    literal_column,
    or_,
    select,
    text,
)

from actorjobs._model.callback_key import CALLBACK_KEY_PREFIX
from actorjobs._model.merging import COMMIT
from actorjobs._model.run import BLOCKED_UNTIL, BatchState, RunState, parse_batch_id
from actorjobs._store.schema.bulk import fetch_among, fetch_ids
from actorjobs._store.schema.columns import among, force_index, is_found
from actorjobs._store.schema.tables import (
    HAS_STEPS_SQL,
    KEEPS_RESULT,
    WAITING_FOR_DUPLICATE,
    WAITING_SQL,
    as_indexed,
    batches,
    dependencies,
    runs,
    steps,
    waits,
)
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._support.sequences import batched

BATCH_SIZE = 500
"""The maximum number of IDs per query."""

IS_BLOCKED = (as_indexed(WAITING_SQL), runs.c.available_at >= BLOCKED_UNTIL)
"""The SQL conditions for a run that is blocked by dependencies."""
IS_DECLARED = dependencies.c.depends_on_id != COMMIT
"""The SQL condition for the dependencies that a dispatch declared, which excludes `COMMIT`."""

upstream_runs = runs.alias("upstream_runs")
_WITH_RUNS = dependencies.outerjoin(upstream_runs, upstream_runs.c.id == dependencies.c.depends_on_id)
WITH_UPSTREAM = _WITH_RUNS.outerjoin(batches, batches.c.id == dependencies.c.depends_on_id)
"""The dependencies, joined with the runs or batches that they depend on."""

MAX_DEPTH = 100
"""The number of levels of the graph that a recursive query reads. MySQL allows 1,000."""


@dataclass(frozen=True)
class _Edge(TypedRow):
    """A dependency, and its distance from the IDs at which a recursive query starts."""

    depends_on_id: str
    dependent_id: str
    depth: int


@dataclass(frozen=True)
class _Dependent(_Edge):
    """A dependency of a blocked run, or of a batch if `id` is `None`."""

    id: str | None
    batch: str | None


@dataclass(frozen=True)
class _UpstreamEdge(_Edge):
    """A dependency, with the state of the run or the batch that it depends on."""

    run_state: str | None
    batch_state: str | None

    @property
    def has_failed(self) -> bool:
        return self.run_state == RunState.DEAD_LETTERED or self.batch_state == BatchState.FAILED


@dataclass(frozen=True)
class _DirectDependent(_Dependent, _UpstreamEdge):
    """A dependency of a blocked run or a batch, with the state of what it depends on."""


@dataclass(frozen=True)
class _Dependency(TypedRow):
    depends_on_id: str
    dependent_id: str


E = TypeVar("E", bound=_Edge)


def _walk(
    start: Column[str], end: Column[str], is_followed: Callable[[ColumnElement[str]], ColumnElement[bool]]
) -> CTE:
    """Select the dependencies that start at `ids`, and recursively at each end that is followed."""
    first = select(start, end, literal_column("1", Integer).label("depth"))
    found = first.where(among(start)).cte("found", recursive=True)
    deeper = select(start, end, found.c.depth + 1).where(start == found.c[end.name])
    return found.union(deeper.where(found.c.depth < MAX_DEPTH, is_followed(found.c[end.name])))


def select_dependents(row_type: type[TypedRow], is_included: ColumnElement[bool]) -> Select[Any]:
    """Select the dependencies on `ids`, and transitively on the runs that meet a condition.

    The row type can have `depends_on_id`, `dependent_id`, `depth`, and the columns of the
    dependent run, which are null if the dependent is a batch.
    """

    def is_followed(run_id: ColumnElement[str]) -> ColumnElement[bool]:
        # A scalar subquery keeps the planners from joining the runs, which could read all of them.
        return and_(~among(run_id), select(is_included).where(runs.c.id == run_id).scalar_subquery())

    found = _walk(dependencies.c.depends_on_id, dependencies.c.dependent_id, is_followed)
    query = row_type.select(runs, **found.c).outerjoin_from(found, runs, runs.c.id == found.c.dependent_id)
    return query.where(or_(runs.c.id.is_(None), is_included))


def _select_upstream(state: RunState | None = None) -> Select[Any]:
    """Select the dependencies of `ids`, and transitively those of all runs or the runs in a state."""

    def is_followed(run_id: ColumnElement[str]) -> ColumnElement[bool]:
        if state is None:
            return ~among(run_id)
        of_run = select(runs.c.state).where(runs.c.id == run_id).scalar_subquery()
        return and_(~among(run_id), of_run == state.value)

    found = _walk(dependencies.c.dependent_id, dependencies.c.depends_on_id, is_followed)
    return _UpstreamEdge.select(found, **_select_states(found.c.depends_on_id))


def _select_states(depends_on_id: ColumnElement[str]) -> dict[str, ColumnElement[Any]]:
    """Select the state of the run or the batch with an ID."""
    return {
        "run_state": select(upstream_runs.c.state).where(upstream_runs.c.id == depends_on_id).scalar_subquery(),
        "batch_state": select(batches.c.state).where(batches.c.id == depends_on_id).scalar_subquery(),
    }


def _select_earlier_links() -> Any:
    """Select the run `run_id`, and transitively each run that is a sole pending dependency, in reverse."""
    first = select(runs.c.id, literal_column("1", Integer).label("depth")).where(runs.c.id == bindparam("run_id"))
    links = first.cte("links", recursive=True)
    pending = (
        select(dependencies.c.depends_on_id)
        .select_from(WITH_UPSTREAM)
        .where(dependencies.c.dependent_id == links.c.id)
        .where(or_(upstream_runs.c.state != RunState.SUCCEEDED.value, batches.c.state != BatchState.SUCCEEDED.value))
    )
    run_id = pending.with_only_columns(upstream_runs.c.id).limit(1).scalar_subquery()
    earlier = select(run_id, links.c.depth + 1).where(links.c.depth < MAX_DEPTH, links.c.id.is_not(None))
    links = links.union_all(earlier.where(~is_found(pending.offset(1))))
    return select(links).where(links.c.id.is_not(None)).order_by(links.c.depth.desc())


_DEPENDENTS = select_dependents(_Dependent, and_(*IS_BLOCKED))
_DIRECT_DEPENDENTS = (
    _DirectDependent.select(
        runs,
        depth=literal_column("1", Integer),
        **_select_states(dependencies.c.depends_on_id),
        depends_on_id=dependencies.c.depends_on_id,
        dependent_id=dependencies.c.dependent_id,
    )
    .outerjoin_from(dependencies, runs, runs.c.id == dependencies.c.dependent_id)
    .where(among(dependencies.c.depends_on_id), or_(runs.c.id.is_(None), and_(*IS_BLOCKED)))
)
_UPSTREAM = _select_upstream()
_WAITING_UPSTREAM = _select_upstream(RunState.SCHEDULED)
_EARLIER_LINKS = _select_earlier_links()
_BATCH_EDGES = (
    select(runs.c.batch, dependencies.c.depends_on_id).join_from(
        dependencies, runs, runs.c.id == dependencies.c.dependent_id
    ),
    select(batches.c.parent, batches.c.id),
)
_DEPENDENCIES = _Dependency.select(dependencies)
_JOURNALED = select(runs.c.id).where(text(HAS_STEPS_SQL))


def find_journaled(connection: Connection, run_ids: Collection[str]) -> set[str]:
    """Return the IDs of the runs that have a journal."""
    return set(fetch_ids(connection, _JOURNALED, runs.c.id, run_ids))


def find_dependents(connection: Connection, ids: Iterable[str]) -> defaultdict[str, set[str]]:
    """Return the IDs of the runs and batches that depend directly on each of these IDs."""
    dependents = defaultdict[str, set[str]](set)
    for row in _Dependency.read_all(fetch_among(connection, _DEPENDENCIES, dependencies.c.depends_on_id, ids)):
        dependents[row.depends_on_id].add(row.dependent_id)
    return dependents


def is_active_parent(parent_id: ColumnElement[str], created_at: ColumnElement[Any]) -> ColumnElement[bool]:
    """Build the SQL condition that a durable parent may still need a run or batch.

    The parent may repeat the step that created it, and would then create it again. That
    is no longer possible once the parent has succeeded or continued as new.
    """
    parent = runs.alias("maker")
    journal = (
        select(steps.c.run_id)
        .join(parent, parent.c.id == steps.c.run_id)
        .where(steps.c.run_id == parent_id, parent.c.state != RunState.SUCCEEDED.value)
        .where(or_(parent.c.continued_at.is_(None), parent.c.continued_at <= created_at))
    )
    return is_found(journal)


def spares_parent_a_repeat(table: FromClause = runs) -> ColumnElement[bool]:
    """Build the SQL condition that a parent's retry would dispatch a succeeded run again, if it were deleted.

    The retry finds a child only by its key or in its batch. A parent that is snoozing
    keeps nothing, because a poller may never finish.
    """
    parent = runs.alias("repeater")
    retryable = select(parent.c.id).where(
        parent.c.id == table.c.parent,
        parent.c.state.not_in([RunState.SUCCEEDED.value, RunState.SCHEDULED.value]),
        or_(parent.c.continued_at.is_(None), parent.c.continued_at <= table.c.inserted_at),
    )
    key = table.c.idempotency_key
    has_key = key.is_not(None) & ~key.startswith(CALLBACK_KEY_PREFIX)  # Each failure has a new callback.
    has_succeeded = table.c.state == RunState.SUCCEEDED.value
    return has_succeeded & (has_key | table.c.batch.is_not(None)) & is_found(retryable)


def is_awaited(run_id: ColumnElement[str]) -> ColumnElement[bool]:
    """Build the SQL condition that a durable handler may still read a run's outcome."""
    waiter = runs.alias("waiter")
    # Two failed runs that were waiting for each other must not keep each other forever.
    may_be_retried = (waits.c.state == KEEPS_RESULT) & (waiter.c.state != RunState.SUCCEEDED.value)
    may_read = or_(waiter.c.finished_at.is_(None), may_be_retried)
    # With a join, MySQL may start from the runs and read all of them.
    has_reader = is_found(select(waiter.c.id).where(waiter.c.id == waits.c.run_id, may_read))
    query = select(waits.c.run_id).where(
        waits.c.awaited_id == run_id, waits.c.state != WAITING_FOR_DUPLICATE, has_reader
    )
    return is_found(force_index(query, waits, "actorjobs_waits_awaited"))


def has_pending_callback(table: FromClause = runs) -> ColumnElement[bool]:
    """Build the SQL condition that an `on_failure` run, or a child's replay, may still read a dead letter."""
    child = runs.alias("callback")
    is_callback = child.c.idempotency_key.startswith(CALLBACK_KEY_PREFIX) | child.c.replay_of.is_not(None)
    query = select(child.c.id).where(child.c.parent == table.c.id, child.c.finished_at.is_(None), is_callback)
    # An operator may have retried or dismissed the dead letter, but a first success never was one.
    may_have_failed = (table.c.state != RunState.SUCCEEDED.value) | (table.c.attempt > 1)
    return may_have_failed & is_found(force_index(query, child, "actorjobs_runs_parent"))


def is_needed() -> ColumnElement[bool]:
    """Build the SQL condition that another run still needs a run, which must not be deleted."""
    other = runs.alias("related_runs")

    def exists(run_id: ColumnElement[str]) -> ColumnElement[bool]:
        return is_found(select(other.c.id).where(other.c.id == run_id))

    dependent = (
        select(other.c.id)
        .join(dependencies, dependencies.c.dependent_id == other.c.id)
        .where(dependencies.c.depends_on_id == runs.c.id)
    )
    has_succeeded = runs.c.state == RunState.SUCCEEDED.value
    is_input = has_succeeded & is_found(dependent)
    # A key stays with the original run, and reaches the last replay through all of the others.
    carries_key = runs.c.idempotency_key.is_not(None) | exists(runs.c.replay_of)
    leads_to_replay = ~has_succeeded & carries_key & exists(runs.c.replayed_as)
    is_needed_by_parent = is_active_parent(runs.c.parent, runs.c.inserted_at) | spares_parent_a_repeat()
    return or_(is_input, leads_to_replay, is_awaited(runs.c.id), is_needed_by_parent)


def find_current_link(connection: Connection, run_id: str) -> str:
    """Return the ID of the first unsuccessful run in the chain that ends with this run.

    The search stops at a run that waits for a batch or for several runs, because no
    single run represents them.
    """
    seen: set[str] = set()
    depth = MAX_DEPTH
    while depth == MAX_DEPTH and run_id not in seen:
        seen.add(run_id)
        link: Any = connection.execute(_EARLIER_LINKS, {"run_id": run_id}).first()
        if link is None:
            break
        run_id, depth = link
    return run_id


def _fetch_edges(connection: Connection, row_type: type[E], query: Select[Any], ids: Iterable[str]) -> list[E]:
    """Return the rows of a recursive query that starts at these IDs."""
    edges: list[E] = []
    for chunk in batched(sorted(ids), BATCH_SIZE):
        edges += row_type.read_all(connection.execute(query, {"ids": chunk}).mappings())
    return edges


def _traverse(
    connection: Connection,
    row_type: type[E],
    query: Select[Any],
    ids: Iterable[str],
    get_next_id: Callable[[E], str | None],
) -> Iterator[E]:
    """Yield the rows of a recursive query, continuing beyond `MAX_DEPTH` from the rows that have a next ID."""
    seen: set[str] = set()
    frontier = set(ids)
    while pending := frontier - seen:
        seen |= frontier
        for edge in _fetch_edges(connection, row_type, query, pending):
            next_id = get_next_id(edge)
            if next_id and edge.depth == MAX_DEPTH:
                frontier.add(next_id)
            elif next_id:
                seen.add(next_id)
            yield edge


def _traverse_blocked(connection: Connection, ids: Iterable[str]) -> Iterator[_UpstreamEdge]:
    """Yield the dependencies of these IDs, and transitively those of the blocked runs among them."""

    def get_next_id(edge: _UpstreamEdge) -> str | None:
        return edge.depends_on_id if edge.run_state == RunState.SCHEDULED else None

    return _traverse(connection, _UpstreamEdge, _WAITING_UPSTREAM, ids, get_next_id)


def find_pending_dependencies(connection: Connection, ids: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield each dependent and what it still waits for, from these IDs through all blocked runs."""
    for edge in _traverse_blocked(connection, ids):
        if edge.run_state != RunState.SUCCEEDED and edge.batch_state != BatchState.SUCCEEDED:
            yield edge.dependent_id, edge.depends_on_id


def find_failed_dependencies(connection: Connection, run_ids: Collection[str]) -> dict[str, str]:
    """Find the runs that are blocked, directly or transitively, by a failure.

    These runs cannot continue without intervention.

    Returns:
        A mapping from each blocked run's ID to the ID of the dead-lettered run or
            failed batch that blocks it.
    """
    dependents: defaultdict[str, list[str]] = defaultdict(list)
    causes: dict[str, str] = {}
    for edge in _traverse_blocked(connection, run_ids):
        dependents[edge.depends_on_id].append(edge.dependent_id)
        if edge.has_failed:
            causes[edge.depends_on_id] = edge.depends_on_id
    affected = list(causes)
    for depends_on_id in affected:
        for dependent_id in dependents[depends_on_id]:
            if dependent_id not in causes:
                causes[dependent_id] = causes[depends_on_id]
                affected.append(dependent_id)
    return {run_id: causes[run_id] for run_id in run_ids if run_id in causes}


def _traverse_dependents(connection: Connection, ids: Collection[str]) -> Iterator[_Dependent]:
    return _traverse(connection, _Dependent, _DEPENDENTS, ids, lambda dependent: dependent.id)


def find_blocked_runs(connection: Connection, ids: Collection[str]) -> dict[str, str]:
    """Map each run that these IDs block, directly or not, to a dependency through which they block it."""
    return {edge.id: edge.depends_on_id for edge in _traverse_dependents(connection, ids) if edge.id}


def find_dependent_batches(connection: Connection, ids: Collection[str]) -> set[str]:
    """Return the batches that depend on these IDs, directly or through blocked runs."""
    return _list_batches(_traverse_dependents(connection, ids))


def _list_batches(dependents: Iterable[_Dependent]) -> set[str]:
    batch_ids: set[str] = set()
    for dependent in dependents:
        if dependent.id is None:  # The dependent is a batch that has adopted the run.
            batch_ids.add(dependent.dependent_id)
        if dependent.batch is not None:
            batch_ids.add(parse_batch_id(dependent.batch))
    return batch_ids


@dataclass(frozen=True)
class _Source(_Dependency):
    """The dependency that a run was canceled with."""

    run_state: str | None
    batch_state: str | None
    canceled_at: datetime | None
    has_lost_run: bool | None

    @property
    def is_lost(self) -> bool:
        return bool(self.has_lost_run) or (self.run_state is None and self.batch_state is None)


_SOURCES = (
    _Source.select(
        dependencies,
        run_state=upstream_runs.c.state,
        batch_state=batches.c.state,
        canceled_at=batches.c.canceled_at,
        has_lost_run=batches.c.has_lost_run,
    )
    .select_from(WITH_UPSTREAM.join(runs, runs.c.id == dependencies.c.dependent_id))
    .where(dependencies.c.depends_on_id == runs.c.canceled_with, upstream_runs.c.replayed_as.is_(None))
)


class RootCauses(NamedTuple):
    """The runs and the batches whose retries restore some canceled runs."""

    run_ids: set[str]
    batch_ids: set[str]


def find_root_causes(connection: Connection, run_ids: Collection[str]) -> RootCauses:
    """Follow canceled runs to their earliest canceled or expired dependencies. A lost dependency leads to nothing."""
    roots = RootCauses(set(), set())
    seen: set[str] = set()
    frontier = set(run_ids)
    while pending := frontier - seen:
        seen |= pending
        roots.run_ids.update(pending)
        for source in _Source.read_all(fetch_among(connection, _SOURCES, dependencies.c.dependent_id, pending)):
            if source.run_state in (RunState.CANCELED, RunState.EXPIRED):
                frontier.add(source.depends_on_id)
            elif source.canceled_at is not None and not source.is_lost:
                roots.batch_ids.add(source.depends_on_id)
            elif not source.is_lost:
                continue  # The dependency has been recovered, so the run itself can be retried.
            roots.run_ids.discard(source.dependent_id)
    return roots


def find_affected(connection: Connection, ids: Collection[str]) -> tuple[set[str], set[str]]:
    """Return the runs that these IDs block directly, and the batches that may be able to advance.

    Only a failure affects the batches further downstream, whose runs stay blocked. Any other
    outcome gets there one run at a time, so following it would make a chain's cost quadratic.
    """
    dependents = _fetch_edges(connection, _DirectDependent, _DIRECT_DEPENDENTS, ids)
    blocked_ids = {dependent.id for dependent in dependents if dependent.id is not None}
    stuck_ids = {dependent.id for dependent in dependents if dependent.id is not None and dependent.has_failed}
    return blocked_ids, _list_batches(dependents) | find_dependent_batches(connection, stuck_ids)


class Upstream:
    """The runs and batches that some IDs depend on, directly or transitively."""

    def __init__(self, connection: Connection, ids: Iterable[str]) -> None:
        self._edges: dict[str, set[str]] = {}
        frontier = set(ids)
        while frontier:
            edges = _fetch_edges(connection, _UpstreamEdge, _UPSTREAM, frontier)
            frontier.update(edge.depends_on_id for edge in edges if edge.depth < MAX_DEPTH)
            self._edges |= {source: set() for source in frontier}
            for edge in edges:
                self.add(edge.dependent_id, edge.depends_on_id)
            for query in _BATCH_EDGES:
                source, target = query.selected_columns
                for row in fetch_among(connection, query, source, frontier):
                    self.add(row[source], row[target])
            frontier = self._step(frontier).difference(self._edges)

    def add(self, dependent_id: str, depends_on_id: str) -> None:
        self._edges.setdefault(dependent_id, set()).add(depends_on_id)

    def walk(self, ids: Iterable[str]) -> set[str]:
        """Return these IDs and all that they depend on."""
        seen: set[str] = set()
        frontier = set(ids)
        while frontier:
            seen |= frontier
            frontier = self._step(frontier) - seen
        return seen

    def find_dependents(self, target: str, ids: Collection[str]) -> set[str]:
        """Return those of `ids` that depend on `target`, which therefore must not depend on them."""
        if target not in self.walk(ids):
            return set()
        return {other for other in ids if target in self.walk([other])}

    def _step(self, ids: Iterable[str]) -> set[str]:
        return {target for source in ids for target in self._edges.get(source, ())}


def find_dependent(connection: Connection, run_ids: Collection[str]) -> set[str]:
    """Return the IDs of the runs that still have dependencies."""
    of_runs = among(dependencies.c.dependent_id, run_ids)
    return set(connection.scalars(select(dependencies.c.dependent_id).distinct().where(of_runs)))
