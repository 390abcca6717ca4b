"""Traverse the dependency graph of runs and batches, and the lineage of runs.

A run can depend on runs and batches. A batch depends on its runs and its child batches.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any

from sqlalchemy import (
    CTE,
    Column,
    ColumnElement,
    Connection,
    Integer,
    and_,
    bindparam,
    literal_column,
    or_,
    select,
    text,
)

from actorjobs._model.journal import (
    COMPENSATION_ROLES,
    GENERATED_KEY,
    RESPONSE_ROLES,
    Entry,
    Role,
    StepKind,
    follows,
    step_digest,
)
from actorjobs._model.run import BLOCKED_UNTIL, BatchState, RunState, parse_batch_id
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.bulk import fetch_among
from actorjobs._store.schema.columns import among, force_index, is_found
from actorjobs._store.schema.tables import (
    HAS_STEPS_SQL,
    KEEPS_RESULT,
    WAITING_SQL,
    as_indexed,
    batches,
    dependencies,
    runs,
    steps,
    waits,
)
from actorjobs._store.sql.rows import Row, follow_links, sanitize_row
from actorjobs._support.sequences import batched

BATCH_SIZE = 500
"""The maximum number of IDs per query."""

IS_BLOCKED = (as_indexed(WAITING_SQL), runs.c.available_at >= BLOCKED_UNTIL)
"""The SQL conditions for a run that is blocked by dependencies."""

upstream_runs = runs.alias("upstream_runs")
_WITH_RUNS = dependencies.outerjoin(upstream_runs, upstream_runs.c.id == dependencies.c.depends_on_id)
WITH_UPSTREAM = _WITH_RUNS.outerjoin(batches, batches.c.id == dependencies.c.depends_on_id)
"""The dependencies, joined with the runs or batches that they depend on."""

MAX_DEPTH = 100
"""The number of levels of the graph that a recursive query reads. MySQL allows 1,000."""


def _walk(
    start: Column[str], end: Column[str], is_followed: Callable[[ColumnElement[str]], ColumnElement[bool]]
) -> CTE:
    """Select the dependencies that start at `ids`, and recursively at each end that is followed."""
    first = select(start, end, literal_column("1", Integer).label("depth"))
    found = first.where(among(start)).cte("found", recursive=True)
    deeper = select(start, end, found.c.depth + 1).where(start == found.c[end.name])
    return found.union(deeper.where(found.c.depth < MAX_DEPTH, is_followed(found.c[end.name])))


def select_dependents(is_included: ColumnElement[bool]) -> Any:
    """Select the dependencies on `ids`, and transitively on the runs that meet a condition.

    A row has the dependent's `id` and `batch` if the dependent is a run.
    """

    def is_followed(run_id: ColumnElement[str]) -> ColumnElement[bool]:
        # A scalar subquery keeps the planners from joining the runs, which could read all of them.
        return select(is_included).where(runs.c.id == run_id).scalar_subquery()

    found = _walk(dependencies.c.depends_on_id, dependencies.c.dependent_id, is_followed)
    query = select(found, runs.c.id, runs.c.batch).outerjoin_from(found, runs, runs.c.id == found.c.dependent_id)
    return query.where(or_(runs.c.id.is_(None), is_included))


def _select_upstream(state: RunState | None = None) -> Any:
    """Select the dependencies of `ids`, and transitively those of all runs or the runs in a state."""

    def is_followed(run_id: ColumnElement[str]) -> ColumnElement[bool]:
        of_run = select(runs.c.state).where(runs.c.id == run_id).scalar_subquery()
        return ~among(run_id) if state is None else and_(~among(run_id), of_run == state.value)

    found = _walk(dependencies.c.dependent_id, dependencies.c.depends_on_id, is_followed)
    states = (
        select(table.c.state).where(table.c.id == found.c.depends_on_id).scalar_subquery().label(name)
        for table, name in ((runs, "state"), (batches, "of_batch"))
    )
    return select(found, *states)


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


_DEPENDENTS = select_dependents(and_(*IS_BLOCKED))
_UPSTREAM = _select_upstream()
_WAITING_UPSTREAM = _select_upstream(RunState.SCHEDULED)
_EARLIER_LINKS = _select_earlier_links()
_BATCH_EDGES = (
    select(runs.c.batch, dependencies.c.depends_on_id).join_from(
        dependencies, runs, runs.c.id == dependencies.c.dependent_id
    ),
    select(batches.c.parent, batches.c.id),
)
_JOURNALED = select(runs.c.id).where(text(HAS_STEPS_SQL))


def find_journaled(connection: Connection, run_ids: Collection[str]) -> set[str]:
    """Return the IDs of the runs that have a journal."""
    return {row["id"] for row in fetch_among(connection, _JOURNALED, runs.c.id, run_ids)}


def find_dependents(connection: Connection, ids: Iterable[str]) -> defaultdict[str, set[str]]:
    """Return the IDs of the runs and batches that depend directly on each of these IDs."""
    dependents = defaultdict[str, set[str]](set)
    for row in fetch_among(connection, select(dependencies), dependencies.c.depends_on_id, ids):
        dependents[row["depends_on_id"]].add(row["dependent_id"])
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


def is_awaited(run_id: ColumnElement[str]) -> ColumnElement[bool]:
    """Build the SQL condition that a durable handler may still read a run's outcome."""
    waiter = runs.alias("waiter")
    # Two failed runs that were waiting for each other must not keep each other forever.
    may_be_retried = (waits.c.state == KEEPS_RESULT) & (waiter.c.state != RunState.SUCCEEDED.value)
    may_read = or_(waiter.c.finished_at.is_(None), may_be_retried)
    # With a join, MySQL may start from the runs and read all of them.
    has_reader = is_found(select(waiter.c.id).where(waiter.c.id == waits.c.run_id, may_read))
    query = select(waits.c.run_id).where(waits.c.awaited_id == run_id, has_reader)
    return is_found(force_index(query, waits, "actorjobs_waits_awaited"))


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
    return or_(is_input, leads_to_replay, is_awaited(runs.c.id), is_active_parent(runs.c.parent, runs.c.inserted_at))


def find_current_link(connection: Connection, run_id: str) -> str:
    """Return the ID of the first unsuccessful run in the chain that ends with this run.

    The search stops at a run that waits for a batch or for several runs, because no
    single run represents them.
    """
    seen: set[str] = set()
    depth = MAX_DEPTH
    while depth == MAX_DEPTH and run_id not in seen:
        seen.add(run_id)
        link = connection.execute(_EARLIER_LINKS, {"run_id": run_id}).first()
        run_id, depth = (link.id, link.depth) if link else (run_id, 0)
    return run_id


def _traverse(
    connection: Connection, query: Any, ids: Iterable[str], next_id: Callable[[Any], str | None]
) -> Iterator[Any]:
    """Yield the rows of a recursive query, continuing beyond `MAX_DEPTH` from the rows that have a `next_id`."""
    seen: set[str] = set()
    frontier = set(ids)
    while pending := sorted(frontier - seen):
        seen |= frontier
        for chunk in batched(pending, BATCH_SIZE):
            for row in connection.execute(query, {"ids": chunk}):
                if run_id := next_id(row):
                    (frontier if row.depth == MAX_DEPTH else seen).add(run_id)
                yield row


def find_failed_dependencies(connection: Connection, run_ids: Collection[str]) -> dict[str, str]:
    """Find the runs that are blocked, directly or transitively, by a failure.

    These runs cannot continue without intervention.

    Returns:
        A mapping from each blocked run's ID to the ID of the dead-lettered run or
            failed batch that blocks it.
    """
    dependents: defaultdict[str, list[str]] = defaultdict(list)
    causes: dict[str, str] = {}

    def next_id(row: Any) -> str | None:
        return row.depends_on_id if row.state == RunState.SCHEDULED else None

    for row in _traverse(connection, _WAITING_UPSTREAM, run_ids, next_id):
        dependents[row.depends_on_id].append(row.dependent_id)
        if row.state == RunState.DEAD_LETTERED or row.of_batch == BatchState.FAILED:
            causes[row.depends_on_id] = row.depends_on_id
    affected = list(causes)
    for depends_on_id in affected:
        for dependent_id in dependents[depends_on_id]:
            if dependent_id not in causes:
                causes[dependent_id] = causes[depends_on_id]
                affected.append(dependent_id)
    return {run_id: causes[run_id] for run_id in run_ids if run_id in causes}


def find_dependent_batches(connection: Connection, ids: Collection[str]) -> set[str]:
    """Return the batches that depend on these IDs, directly or through blocked runs."""
    rows = list(_traverse(connection, _DEPENDENTS, ids, lambda row: row.id))
    adopters = {row.dependent_id for row in rows if row.id is None}
    return adopters | {parse_batch_id(row.batch) for row in rows if row.batch is not None}


class Upstream:
    """The runs and batches that some IDs depend on, directly or transitively."""

    def __init__(self, connection: Connection, ids: Iterable[str]) -> None:
        self._edges: dict[str, set[str]] = {}
        frontier = set(ids)
        while frontier:
            edges = [
                edge
                for chunk in batched(sorted(frontier), BATCH_SIZE)
                for edge in connection.execute(_UPSTREAM, {"ids": chunk})
            ]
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
        return {other for other in ids if target in self.walk([other])} if target in self.walk(ids) else set()

    def _step(self, ids: Iterable[str]) -> set[str]:
        return {target for source in ids for target in self._edges.get(source, ())}


# Compensations in a run's ancestors and descendants

_LINKS = ("parent", "replay_of", "replayed_as")
_RUNS = select(*runs.c["id", *_LINKS, "idempotency_key", "deduplication_key"])


def has_role(roles: Collection[Role]) -> ColumnElement[bool]:
    """Build the SQL condition that an entry in a run's journal has one of these roles."""
    matches = steps.c.run_id == runs.c.id, steps.c.role.in_(sorted(role.value for role in roles))
    return is_found(select(steps.c.name).where(*matches))


def find_compensated_descendants(
    connection: Connection, run_ids: Collection[str], roles: Collection[Role] = RESPONSE_ROLES
) -> dict[str, dict[str, str]]:
    """Per run, map each child whose keys derive from the run's to a run in its subtree with these roles."""
    found: dict[str, dict[str, str]] = {run_id: {} for run_id in run_ids}
    query = select(runs.c.id, runs.c.parent, has_role(roles).label("has_role"))
    query = query.where(runs.c.parent.is_not(None), runs.c.idempotency_key.startswith(GENERATED_KEY))
    level = {run_id: (run_id, "") for run_id in run_ids}  # The root and the child that lead to each run.
    while level:
        parents = level
        level = {}
        for row in fetch_among(connection, query, runs.c.parent, parents):
            root, child = parents[row["parent"]]
            if row["id"] != root:
                level[row["id"]] = root, child or row["id"]
                if row["has_role"]:
                    found[root][child or row["id"]] = row["id"]
    return found


class Lineage:
    """The ancestors and children of runs."""

    def __init__(self, context: StoreContext, connection: Connection) -> None:
        self._context = context
        self._connection = connection
        self._runs: dict[str, Row] = {}
        self._journals = defaultdict[str, dict[str, Entry]](dict)
        """The entries by `step_digest` of each run in which a step has responded to an error."""

    def find_compensated_ancestors(self, run_ids: Iterable[str]) -> dict[str, str]:
        """Return, by run ID, an ancestor that may have undone what the run relies on."""
        children = fetch_among(self._connection, _RUNS.where(runs.c.parent.is_not(None)), runs.c.id, run_ids)
        self._load(children)
        return {child["id"]: ancestor for child in children if (ancestor := self._find_ancestor(child))}

    def find_compensating_children(self, run_ids: Iterable[str]) -> defaultdict[str, list[str]]:
        """Return, by run ID, the unsuccessful runs that the run's compensation has dispatched."""
        query = _RUNS.where(runs.c.parent.is_not(None), runs.c.state != RunState.SUCCEEDED.value).order_by(runs.c.id)
        children = fetch_among(self._connection, query, runs.c.parent, run_ids)
        self._load(children)
        found = defaultdict[str, list[str]](list)
        for child in children:
            if (origin := self._find_origin(child["parent"], child)) and origin.role in COMPENSATION_ROLES:
                found[child["parent"]].append(child["id"])
        return found

    def _load(self, rows: Sequence[Row]) -> None:
        """Load the ancestors and replays of these runs, level by level, and their journals."""
        while ids := {row[link] for row in rows for link in _LINKS if row[link]}.difference(self._runs):
            rows = fetch_among(self._connection, _RUNS, runs.c.id, ids)
            self._runs |= {row["id"]: row for row in rows}
        responded = self._context.fetch_by_id(self._connection, _RUNS.where(has_role(RESPONSE_ROLES)), self._runs)
        for stored in fetch_among(self._connection, select(steps), steps.c.run_id, responded):
            row = sanitize_row(steps, self._context.cipher.decrypt_row(stored))[0]
            digest = step_digest(responded[row["run_id"]]["deduplication_key"] or row["run_id"], row["name"])
            self._journals[row["run_id"]][digest] = Entry(*(row[name] for name in Entry._fields))

    def _find_ancestor(self, child: Row) -> str | None:
        visited: set[str] = set()
        while child["parent"] and child["id"] not in visited and (parent := self._runs.get(child["parent"])):
            visited.add(child["id"])
            for run in follow_links(self._runs, parent, "replayed_as").values():
                origin = self._find_origin(run["id"], child)
                if origin is not None and origin.role in RESPONSE_ROLES:
                    return None
                child_ids = follow_links(self._runs, child, "replay_of")
                if _may_have_undone(self._journals[run["id"]].values(), origin, child_ids):
                    return str(run["id"])
            child = parent
        return None

    def _find_origin(self, parent_id: str, child: Row) -> Entry | None:
        """Return the entry that dispatched a child, if it is known."""
        journal = self._journals[parent_id]
        for run in follow_links(self._runs, child, "replay_of").values():
            digest = (run["idempotency_key"] or "").partition(":")[2].partition(":")[0]
            dispatches = (entry for entry in journal.values() if entry.kind == StepKind.DISPATCH)
            naming = (entry for entry in dispatches if run["id"] in (entry.result or ""))
            if origin := journal.get(digest) or next(naming, None):
                return origin
        return None


def _may_have_undone(journal: Collection[Entry], origin: Entry | None, child_ids: Collection[str]) -> bool:
    if any(entry.role in COMPENSATION_ROLES for entry in journal):
        return True
    if any(entry.role == Role.RAISED and entry.other_run in child_ids for entry in journal):
        return False  # The parent still needs the child.
    return any(entry.role == Role.HANDLED and (origin is None or follows(entry, origin)) for entry in journal)
