"""Track the source of each cancellation, so that a recovery undoes only its own cancellations.

`canceled_with` holds the ID of the dependency, the later chain link, the batch, or the parent that
a cancellation came from. The members of a nested batch record the batch that the caller has
named. A handler that cancels its own child counts as that child's parent. The column is null if
the run was canceled directly, and then only an override restores it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from sqlalchemy import Connection, select

from actorjobs._model.run import RunState
from actorjobs._store.context import StoreContext
from actorjobs._store.dependencies.batches import with_ancestors
from actorjobs._store.durable.children import Abandonment
from actorjobs._store.schema.bulk import fetch_ids
from actorjobs._store.schema.tables import dependencies, runs
from actorjobs._store.sql.run_types import LockedRun, RunId, RunStatus


class Origin(NamedTuple):
    """The origin of a request to cancel runs."""

    canceled_with: str | None = None
    """The ID of the batch, the dependency, or the later chain link that is being canceled."""
    with_parent: bool = False
    """Whether the request reaches the runs through their parents."""
    handler_id: str | None = None
    """The ID of the run whose handler makes the request, unless it reaches the runs through a dependency."""


@dataclass(frozen=True)
class _Work(RunId):
    work_key: str | None


@dataclass(frozen=True)
class _Run(RunStatus):
    parent: str | None
    canceled_with: str | None
    abandoned_on: str | None


_CANCELED_WITH_DEPENDENCY = select(runs.c.id).join(
    dependencies, (dependencies.c.dependent_id == runs.c.id) & (dependencies.c.depends_on_id == runs.c.canceled_with)
)


def decide_sources(
    context: StoreContext, connection: Connection, rows: Sequence[LockedRun], origin: Origin
) -> dict[str, str | None]:
    """Return the `canceled_with` of each locked run after a request to cancel it, by run ID.

    A direct request clears an earlier source. Any other request replaces it only if it is a
    dependency or an enclosing batch, whose retry would otherwise restore the run despite this request.
    """
    requested = _find_requested_sources(context, connection, rows, origin)
    earlier = {run.id: run.canceled_with for run in rows if run.state == RunState.CANCELED or run.is_cancel_requested}
    sourced_ids = [run_id for run_id, source in earlier.items() if source and requested[run_id]]
    replaced_ids = set(fetch_ids(connection, _CANCELED_WITH_DEPENDENCY, runs.c.id, sourced_ids))
    if sourced_ids and origin.canceled_with is not None:
        enclosing_ids = with_ancestors(connection, [origin.canceled_with]) - {origin.canceled_with}
        replaced_ids.update(run_id for run_id in sourced_ids if earlier[run_id] in enclosing_ids)
    kept = {run_id: source for run_id, source in earlier.items() if requested[run_id] and run_id not in replaced_ids}
    return requested | kept


def _find_requested_sources(
    context: StoreContext, connection: Connection, rows: Sequence[LockedRun], origin: Origin
) -> dict[str, str | None]:
    if origin.with_parent:
        return {run.id: run.parent for run in rows}
    sources: dict[str, str | None] = dict.fromkeys((run.id for run in rows), origin.canceled_with)
    if origin.canceled_with is not None:
        # The next attempt can revive only a keyed child or its replay. The others are left to the batch's retry.
        rows = [run for run in rows if run.idempotency_key is not None or run.replay_of is not None]
    if origin.handler_id is not None and (children := {run.id: run.parent for run in rows if run.parent}):
        work = _fetch_work_keys(context, connection, [origin.handler_id, *children.values()])
        sources |= {run_id: parent for run_id, parent in children.items() if work[parent] == work[origin.handler_id]}
    return sources


def find_withdrawn_children(
    context: StoreContext, connection: Connection, dispatches: Collection[tuple[str, str]]
) -> set[tuple[str, str]]:
    """Return the dispatches that only repeat the dispatch of a child, and must not undo its cancellation.

    Each dispatch is a pair of IDs: the canceled run that has the idempotency key, and the run
    whose handler dispatches that key.
    """
    if not dispatches:
        return set()
    found = context.fetch_by_id(connection, _Run, (run_id for run_id, _ in dispatches), latest=True)
    parents = {run.id: run.parent for run in found.values() if run.parent}
    # The other reads take no locks, which would hold up the parent until the caller commits.
    work = _fetch_work_keys(context, connection, [*parents.values(), *(handler_id for _, handler_id in dispatches)])
    level = found
    while source_ids := {run.canceled_with for run in level.values() if run.canceled_with} - found.keys():
        level = context.fetch_by_id(connection, _Run, source_ids)
        found |= level
    return {
        (run_id, handler_id)
        for run_id, handler_id in dispatches
        if run_id in parents and work[parents[run_id]] == work[handler_id] and _is_withdrawn(found[run_id], found)
    }


def _is_withdrawn(child: _Run, found: Mapping[str, _Run]) -> bool:
    """Return `False` if a child's cancellation leads back to its parent, or to a dependency that has expired."""
    if child.abandoned_on == Abandonment.REWIND:  # An operator has asked for its dispatch to be repeated.
        return False
    run = child
    for _ in found:  # Corrupt rows can form a cycle.
        if run.state != RunState.CANCELED or run.canceled_with == child.parent:
            return False
        if run.canceled_with is None or run.canceled_with not in found:
            break
        run = found[run.canceled_with]
    return True


def _fetch_work_keys(context: StoreContext, connection: Connection, run_ids: Iterable[str]) -> dict[str, str]:
    """Return the `ctx.idempotency_key` of each run, or the ID of a deleted run. A replay of the same work shares it."""
    keys = {run_id: run_id for run_id in run_ids}
    return keys | {run.id: run.work_key or run.id for run in context.fetch_by_id(connection, _Work, keys).values()}
