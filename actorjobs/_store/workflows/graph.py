"""Traverse the dependency graph of runs and batches, and the lineage of runs.

A run can depend on runs and batches. A batch depends on its runs and its child batches.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from functools import cache, partial
from typing import Any

from sqlalchemy import ColumnElement, Connection, and_, bindparam, or_, select, text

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
from actorjobs._store.schema.columns import among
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
from actorjobs._store.sql.rows import Row, sanitize_row

BATCH_SIZE = 500
"""The maximum number of IDs per query."""

IS_BLOCKED = (as_indexed(WAITING_SQL), runs.c.available_at >= BLOCKED_UNTIL)
"""The SQL conditions for a run that is blocked by dependencies."""

upstream_runs = runs.alias("upstream_runs")
_UPSTREAM = (
    select(
        dependencies.c.dependent_id,
        dependencies.c.depends_on_id,
        upstream_runs.c.state,
        batches.c.state.label("of_batch"),
    )
    .outerjoin(upstream_runs, upstream_runs.c.id == dependencies.c.depends_on_id)
    .outerjoin(batches, batches.c.id == dependencies.c.depends_on_id)
)
_PENDING_UPSTREAM = _UPSTREAM.where(
    dependencies.c.dependent_id == bindparam("run_id"),
    or_(upstream_runs.c.state != RunState.SUCCEEDED.value, batches.c.state != BatchState.SUCCEEDED.value),
).limit(2)


_DEPENDENTS = (
    select(dependencies.c.dependent_id, runs.c.id, runs.c.batch)
    .outerjoin(runs, runs.c.id == dependencies.c.dependent_id)
    .where(among(dependencies.c.depends_on_id), or_(runs.c.id.is_(None), and_(*IS_BLOCKED)))
)


def find_journaled(connection: Connection, run_ids: Collection[str]) -> set[str]:
    """Return the IDs of the runs that have a journal."""
    query = select(runs.c.id).where(among(runs.c.id, run_ids), text(HAS_STEPS_SQL))
    return set(connection.execute(query).scalars()) if run_ids else set()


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
    # Use a scalar subquery, because PostgreSQL may read all steps for an EXISTS.
    return journal.limit(1).scalar_subquery().is_not(None)


def is_awaited(run_id: ColumnElement[str]) -> ColumnElement[bool]:
    """Build the SQL condition that a durable handler may still read a run's outcome."""
    waiter = runs.alias("waiter")
    # Two failed runs that were waiting for each other must not keep each other forever.
    may_be_retried = (waits.c.state == KEEPS_RESULT) & (waiter.c.state != RunState.SUCCEEDED.value)
    query = (
        select(waits.c.run_id)
        .join(waiter, waiter.c.id == waits.c.run_id)
        .where(waits.c.awaited_id == run_id, or_(waiter.c.finished_at.is_(None), may_be_retried))
    )
    return query.limit(1).scalar_subquery().is_not(None)


def is_needed() -> ColumnElement[bool]:
    """Build the SQL condition that another run still needs a run, which must not be deleted."""
    # Scalar subqueries keep PostgreSQL from joining the tables, which would read all runs.
    other = runs.alias("related_runs")

    def exists(run_id: ColumnElement[str]) -> ColumnElement[bool]:
        return select(other.c.id).where(other.c.id == run_id).scalar_subquery().is_not(None)

    dependent = (
        select(other.c.id)
        .join(dependencies, dependencies.c.dependent_id == other.c.id)
        .where(dependencies.c.depends_on_id == runs.c.id)
    )
    has_succeeded = runs.c.state == RunState.SUCCEEDED.value
    is_input = has_succeeded & dependent.limit(1).scalar_subquery().is_not(None)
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
    while run_id not in seen:
        seen.add(run_id)
        pending = connection.execute(_PENDING_UPSTREAM, {"run_id": run_id}).all()
        if len(pending) == 1 and pending[0].state is not None:
            run_id = pending[0].depends_on_id
    return run_id


def find_failed_dependencies(connection: Connection, run_ids: Collection[str]) -> dict[str, str]:
    """Find the runs that are blocked, directly or transitively, by a failure.

    These runs cannot continue without intervention.

    Returns:
        A mapping from each blocked run's ID to the ID of the dead-lettered run or
            failed batch that blocks it.
    """
    dependents: defaultdict[str, list[str]] = defaultdict(list)
    causes: dict[str, str] = {}
    seen: set[str] = set()
    frontier = set(run_ids)
    while frontier:
        seen |= frontier
        next_frontier: set[str] = set()
        for chunk in _chunks(frontier):
            for row in connection.execute(_UPSTREAM.where(among(dependencies.c.dependent_id, chunk))):
                dependents[row.depends_on_id].append(row.dependent_id)
                if row.state == RunState.DEAD_LETTERED or row.of_batch == BatchState.FAILED:
                    causes[row.depends_on_id] = row.depends_on_id
                elif row.state == RunState.SCHEDULED:
                    next_frontier.add(row.depends_on_id)
        frontier = next_frontier - seen
    affected = list(causes)
    for depends_on_id in affected:
        for dependent_id in dependents[depends_on_id]:
            if dependent_id not in causes:
                causes[dependent_id] = causes[depends_on_id]
                affected.append(dependent_id)
    return {run_id: causes[run_id] for run_id in run_ids if run_id in causes}


def find_dependent_batches(connection: Connection, ids: Collection[str]) -> set[str]:
    """Return the batches that depend on these IDs, directly or through blocked runs."""
    batch_ids: set[str] = set()
    seen: set[str] = set()
    frontier = set(ids)
    while frontier:
        seen |= frontier
        next_frontier: set[str] = set()
        for chunk in _chunks(frontier):
            for dependent_id, run_id, batch in connection.execute(_DEPENDENTS, {"ids": chunk}):
                if run_id is None:
                    batch_ids.add(dependent_id)
                else:
                    next_frontier.add(run_id)
                    if batch is not None:
                        batch_ids.add(parse_batch_id(batch))
        frontier = next_frontier - seen
    return batch_ids


def find_transitive_dependents(connection: Connection, target: str, ids: Collection[str]) -> set[str]:
    """Return the runs and batches in `ids` that transitively depend on `target`.

    Making `target` depend on any of them would create a cycle.
    """
    if not _depends_on(connection, target, *ids):
        return set()
    return {candidate for candidate in ids if _depends_on(connection, target, candidate)}


def _depends_on(connection: Connection, target: str, *ids: str) -> bool:
    return any(target in level for level in walk_upstream(connection, ids))


def walk_upstream(connection: Connection, ids: Collection[str]) -> Iterator[set[str]]:
    """Yield these IDs, then the runs and batches that they depend on, level by level."""
    seen: set[str] = set()
    frontier = set(ids)
    while frontier:
        yield frontier
        seen |= frontier
        next_frontier: set[str] = set()
        for chunk in _chunks(frontier):
            for query in (
                select(dependencies.c.depends_on_id).where(among(dependencies.c.dependent_id, chunk)),
                select(dependencies.c.depends_on_id)
                .join(runs, runs.c.id == dependencies.c.dependent_id)
                .where(among(runs.c.batch, chunk)),
                select(batches.c.id).where(among(batches.c.parent, chunk)),
            ):
                next_frontier |= set(connection.execute(query).scalars())
        frontier = next_frontier - seen


def _chunks(ids: Collection[str]) -> Iterator[Sequence[str]]:
    ordered = sorted(ids)
    for start in range(0, len(ordered), BATCH_SIZE):
        yield ordered[start : start + BATCH_SIZE]


# Compensations in a run's ancestors and descendants

_RUNS = select(*runs.c["id", "parent", "replay_of", "replayed_as", "idempotency_key", "deduplication_key"])


def has_role(roles: Collection[Role]) -> ColumnElement[bool]:
    """Build the SQL condition that an entry in a run's journal has one of these roles."""
    matches = steps.c.run_id == runs.c.id, steps.c.role.in_(sorted(role.value for role in roles))
    return select(steps.c.name).where(*matches).limit(1).scalar_subquery().is_not(None)


def find_compensated_descendants(
    connection: Connection, run_id: str, roles: Collection[Role] = RESPONSE_ROLES
) -> dict[str, str]:
    """Map each child whose keys derive from the run's to a run in its subtree with these roles."""
    found: dict[str, str] = {}
    level = {run_id: ""}
    while level:
        is_child = among(runs.c.parent, level), runs.c.parent.is_not(None)
        query = select(runs.c.id, runs.c.parent, has_role(roles).label("has_role")).where(*is_child)
        rows = connection.execute(query.where(runs.c.idempotency_key.startswith(GENERATED_KEY))).all()
        level = {row.id: level[row.parent] or row.id for row in rows if row.id != run_id}
        found |= {level[row.id]: row.id for row in rows if row.has_role and row.id in level}
    return found


class Lineage:
    """The ancestors and children of runs, cached because siblings are retried in bulk."""

    def __init__(self, context: StoreContext, connection: Connection) -> None:
        self._connection = connection
        self._run = cache(partial(_fetch_run, connection))
        self._journal = cache(partial(_fetch_journal, context, connection))

    def find_compensated_ancestors(self, run_ids: Sequence[str]) -> dict[str, str]:
        """Return, by run ID, an ancestor that may have undone what the run relies on."""
        query = _RUNS.where(among(runs.c.id, run_ids), runs.c.parent.is_not(None))
        children = self._connection.execute(query).mappings().all()
        return {child["id"]: ancestor for child in children if (ancestor := self._find_ancestor(child))}

    def find_compensating_children(self, run_id: str) -> list[str]:
        """Return the unsuccessful runs that a run's compensation has dispatched."""
        query = _RUNS.where(runs.c.parent == run_id, runs.c.state != RunState.SUCCEEDED.value).order_by(runs.c.id)
        return [
            child["id"]
            for child in self._connection.execute(query).mappings().all()
            if (origin := self._find_origin(run_id, child)) and origin.role in COMPENSATION_ROLES
        ]

    def _find_ancestor(self, child: Row) -> str | None:
        visited: set[str] = set()
        while child["parent"] and child["id"] not in visited and (parent := self._run(child["parent"])):
            visited.add(child["id"])
            for run in self._follow(parent, "replayed_as").values():
                origin = self._find_origin(run["id"], child)
                if origin is not None and origin.role in RESPONSE_ROLES:
                    return None
                if _may_have_undone(self._journal(run["id"]).values(), origin, self._follow(child, "replay_of")):
                    return str(run["id"])
            child = parent
        return None

    def _follow(self, run: Row | None, link: str) -> dict[str, Row]:
        """Return a run and the runs that its `link` column leads to, by ID."""
        found: dict[str, Row] = {}
        while run is not None and run["id"] not in found:
            found[run["id"]] = run
            run = run[link] and self._run(run[link])
        return found

    def _find_origin(self, parent_id: str, child: Row) -> Entry | None:
        """Return the entry that dispatched a child, if it is known."""
        journal = self._journal(parent_id)
        for run in self._follow(child, "replay_of").values():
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


def _fetch_run(connection: Connection, run_id: str) -> Row | None:
    return connection.execute(_RUNS.where(runs.c.id == run_id)).mappings().first()


def _fetch_journal(context: StoreContext, connection: Connection, run_id: str) -> dict[str, Entry]:
    """Return a run's entries by `step_digest`, or none if no step has responded to an error."""
    run = connection.execute(_RUNS.where(runs.c.id == run_id, has_role(RESPONSE_ROLES))).first()
    if run is None:
        return {}
    query = select(steps).where(steps.c.run_id == run_id)
    rows = (sanitize_row(steps, row)[0] for row in context.fetch_all(connection, query))
    key = run.deduplication_key or run_id
    return {step_digest(key, row["name"]): Entry(*(row[name] for name in Entry._fields)) for row in rows}
