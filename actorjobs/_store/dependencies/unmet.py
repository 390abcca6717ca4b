"""Find the dependencies that keep runs blocked, and those that can never be met."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from sqlalchemy import Connection, or_, select

from actorjobs._model.run import BatchState, RunState
from actorjobs._store.dependencies.graph import IS_BLOCKED, IS_DECLARED, WITH_UPSTREAM, upstream_runs
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import batches, dependencies, runs
from actorjobs._store.schema.typed_row import TypedRow

BLOCKED_IDS = (
    select(dependencies.c.dependent_id)
    .join(runs, runs.c.id == dependencies.c.dependent_id)
    .where(*IS_BLOCKED)
    .distinct()
)
_successors = runs.alias("successors")
SUCCESSOR_ID = (
    select(_successors.c.id)
    .where(_successors.c.id == upstream_runs.c.replayed_as, upstream_runs.c.state != RunState.SUCCEEDED.value)
    .correlate(upstream_runs)
    .scalar_subquery()
)
"""The ID of the run that has superseded a dependency, or NULL if there is none or it was deleted.

A successor inherits the dependents, except those that a transaction has yet to commit.
"""

CANCELS_DEPENDENTS = {RunState.CANCELED.value: "was canceled", RunState.EXPIRED.value: "expired"}
"""The states that cause dependents to be canceled, with the wording for the reason.

The dead-lettered state is not included, because a dead-lettered run may still be
retried, which lets its dependents continue.
"""


@dataclass(frozen=True)
class UnmetDependency(TypedRow):
    """A dependency on a run or batch that has not succeeded."""

    dependent_id: str
    depends_on_id: str
    run_state: str | None
    successor_id: str | None
    batch_id: str | None
    has_lost_run: bool | None

    @property
    def final_outcome(self) -> str | None:
        """The wording for the reason why the dependency will never be met, or `None` if it still may be."""
        if self.batch_id is not None:
            return "can never succeed, because one of its runs was deleted" if self.has_lost_run else None
        if self.run_state is None:
            return "was deleted"
        if self.successor_id is not None:
            return "was superseded"
        return CANCELS_DEPENDENTS.get(self.run_state)


_UNMET = (
    UnmetDependency.select(
        dependencies,
        run_state=upstream_runs.c.state,
        successor_id=SUCCESSOR_ID,
        batch_id=batches.c.id,
        has_lost_run=batches.c.has_lost_run,
    )
    .select_from(WITH_UPSTREAM)
    .where(among(dependencies.c.dependent_id), IS_DECLARED)
    .where(or_(upstream_runs.c.state.is_(None), upstream_runs.c.state != RunState.SUCCEEDED.value))
    .where(or_(batches.c.state.is_(None), batches.c.state != BatchState.SUCCEEDED.value))
)


def fetch_unmet(connection: Connection, run_ids: Collection[str]) -> list[UnmetDependency]:
    """Return the dependencies of these runs that have not succeeded."""
    return UnmetDependency.read_all(connection.execute(_UNMET, {"ids": list(run_ids)}).mappings())
