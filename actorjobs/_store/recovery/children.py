"""Find the children of durable runs that a retry includes."""

from __future__ import annotations

from collections.abc import Collection

from sqlalchemy import Connection, select, text

from actorjobs._model.run import RunState
from actorjobs._store.context import StoreContext
from actorjobs._store.durable.children import Child, find_causes
from actorjobs._store.durable.compensations import filter_cancelable
from actorjobs._store.limits.positions import POSITIONS, Position
from actorjobs._store.schema.bulk import fetch_among, fetch_ids
from actorjobs._store.schema.tables import HAS_STEPS_SQL, runs
from actorjobs._store.search.filters import Selection, filter_selected

_IS_CANCELED = runs.c.state == RunState.CANCELED.value
_CANCELED_PARENTS = select(runs.c.id).where(_IS_CANCELED, text(HAS_STEPS_SQL))
_CANCELED_CHILDREN = Child.select(runs).where(runs.c.parent.is_not(None), _IS_CANCELED, runs.c.replayed_as.is_(None))
_CANCELING = select(runs.c.id).where(
    runs.c.state == RunState.DEAD_LETTERED.value, runs.c.cancel_requested_at.is_not(None)
)


def find_included_children(
    context: StoreContext, connection: Connection, run_ids: Collection[str], selection: Selection | None = None
) -> dict[str, str]:
    """Find the children that a retry of these runs includes, at any depth.

    Those are the dead letters that made the runs fail. In a bulk retry, a canceled run
    also includes its canceled children in `selection`, so that it cannot resume without them.

    Returns:
        The ID of each child's parent, by the child's ID. A parent precedes its children,
            and each level is sorted by position, last first.
    """
    parents: dict[str, str] = {}
    while run_ids:
        children = _find_failed_causes(context, connection, run_ids)
        if selection is not None:
            children += _find_canceled_children(context, connection, run_ids, selection)
        level: dict[str, str] = {}
        for child in children:
            if child.parent is not None and child.id not in parents:
                level[child.id] = child.parent
        positions = Position.read_all(fetch_among(connection, POSITIONS, runs.c.id, level))
        positions.sort(key=lambda position: position.sort_key, reverse=True)
        for position in positions:
            parents[position.id] = level[position.id]
        run_ids = level.keys()
    return parents


def _find_failed_causes(context: StoreContext, connection: Connection, parent_ids: Collection[str]) -> list[Child]:
    """Return the dead letters that ended these runs, and that the runs still need."""
    causes: list[Child] = []
    for run in find_causes(context, connection, parent_ids):
        if run.is_dead_letter and not run.replayed_as:
            causes.append(run)
    # A retry of these parents only completes their cancellation.
    canceling = set(fetch_ids(connection, _CANCELING, runs.c.id, {run.parent for run in causes if run.parent}))
    withdrawn = filter_cancelable(context, connection, (run.id for run in causes if run.parent in canceling))
    return [run for run in causes if run.id not in withdrawn]


def _find_canceled_children(
    context: StoreContext, connection: Connection, parent_ids: Collection[str], selection: Selection
) -> list[Child]:
    """Return the selected, canceled children that canceled durable runs have not given up on."""
    canceled_ids = fetch_ids(connection, _CANCELED_PARENTS, runs.c.id, parent_ids)
    rows = fetch_among(connection, _CANCELED_CHILDREN, runs.c.parent, canceled_ids)
    wanted = {child.id: child for child in Child.read_all(rows) if not child.is_abandoned}
    return [wanted[child_id] for child_id in filter_selected(context, connection, selection, wanted)]
