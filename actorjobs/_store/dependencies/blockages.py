"""Count the runs that dead letters block, by the cause of the dead letters."""

from __future__ import annotations

from dataclasses import dataclass

from sqlalchemy import Connection, func, select

from actorjobs._model.run import BLOCKED_UNTIL, RunState
from actorjobs._store.dependencies.graph import MAX_DEPTH
from actorjobs._store.schema.columns import among, force_index, is_found, min_id
from actorjobs._store.schema.tables import LISTED_SQL, as_indexed, dependencies, runs
from actorjobs._store.schema.typed_row import TypedRow


@dataclass(frozen=True, slots=True, kw_only=True)
class Blockage:
    """The runs that the dead letters of one error group block, directly or through other blocked runs."""

    error_group: str | None
    """`None` stands for all of the job's dead letters that have no error."""
    job: str
    example: str
    """The ID of the oldest dead letter that blocks a run."""
    blocked: int
    is_exact: bool
    """Whether all blocked runs were counted."""


@dataclass(frozen=True)
class _Cause(TypedRow):
    error_group: str | None
    job: str
    example: str


_dependent = runs.alias("dependent_runs")
# With a join, the planner may start from the runs and read all of them.
_IS_STILL_BLOCKED = is_found(
    select(_dependent.c.id).where(
        _dependent.c.id == dependencies.c.dependent_id,
        _dependent.c.available_at >= BLOCKED_UNTIL,
        _dependent.c.finished_at.is_(None),
    )
)
_BLOCKED = select(dependencies.c.dependent_id).where(_IS_STILL_BLOCKED)
_IS_BLOCKING = (
    as_indexed(LISTED_SQL),
    runs.c.state == RunState.DEAD_LETTERED.value,
    is_found(_BLOCKED.where(dependencies.c.depends_on_id == runs.c.id)),
)


def find_blockages(connection: Connection, namespace: str, max_causes: int, max_runs: int) -> list[Blockage]:
    """Return the causes with the most blocking dead letters, and count up to `max_runs` runs for each."""
    conditions = (runs.c.namespace == namespace, *_IS_BLOCKING)
    query = _Cause.select(runs, example=min_id(runs.c.id)).where(*conditions).group_by(runs.c.error_group, runs.c.job)
    query = query.order_by(func.count().desc(), runs.c.job, runs.c.error_group).limit(max_causes)
    causes = _Cause.read_all(connection.execute(force_index(query, runs, "actorjobs_runs_listed")).mappings())
    blockages: list[Blockage] = []
    for cause in causes:
        members = select(runs.c.id).where(*conditions, runs.c.error_group == cause.error_group, runs.c.job == cause.job)
        dead_ids = connection.scalars(force_index(members.limit(max_runs), runs, "actorjobs_runs_listed")).all()
        blocked, is_exact = _count_blocked(connection, set(dead_ids), max_runs)
        blockages.append(
            Blockage(
                error_group=cause.error_group, job=cause.job, example=cause.example, blocked=blocked, is_exact=is_exact
            )
        )
    return blockages


def _count_blocked(connection: Connection, run_ids: set[str], limit: int) -> tuple[int, bool]:
    """Count the runs that these runs block, and return whether the count is complete."""
    # A recursive query would read every blocked run before it applied the limit.
    blocked: set[str] = set()
    frontier = run_ids
    for _ in range(MAX_DEPTH):
        query = _BLOCKED.where(among(dependencies.c.depends_on_id, frontier)).limit(limit)
        found = connection.scalars(query).all()
        frontier = set(found) - blocked
        blocked |= frontier
        if max(len(found), len(blocked)) >= limit:
            break
        if not frontier:
            return len(blocked), True
    return min(len(blocked), limit), False
