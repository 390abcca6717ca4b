"""Give runs their unique keys again when they are retried or rescheduled."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from sqlalchemy import Connection, select

from actorjobs._model.durable import StepState
from actorjobs._store.context import StoreContext
from actorjobs._store.dependencies.graph import find_dependent
from actorjobs._store.durable.compensations import IS_COMPENSATION
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import steps
from actorjobs._store.sql.run_types import RunRow
from actorjobs._store.uniqueness.keys import (
    acquire_unique_keys,
    describe_with_key,
    find_conflicts,
    has_released_key,
    held_key_error,
)
from actorjobs.errors import DuplicateRun


def find_key_conflicts(
    context: StoreContext, connection: Connection, rows: Sequence[RunRow]
) -> dict[str, DuplicateRun]:
    """Return the errors that a retry of these runs would get, without changing anything."""
    unique = [run for run in rows if run.is_unique]
    if not unique:
        return {}
    blocked_ids = find_dependent(connection, [run.id for run in unique])
    needing_keys = select_needing_keys(connection, unique, blocked_ids)
    wanted = {run.id: describe_with_key(run) for run in needing_keys}
    conflicts = find_conflicts(context, connection, list(wanted.values()))
    return {run_id: held_key_error(run_id, wanted[run_id].row, holder_id) for run_id, holder_id in conflicts.items()}


def select_needing_keys(connection: Connection, rows: Sequence[RunRow], blocked_ids: Collection[str]) -> list[RunRow]:
    """Return the runs that must acquire their unique keys to be reopened."""
    unique = [run for run in rows if run.is_unique and run.id not in blocked_ids]
    keyless_ids = _find_resuming_without_key(connection, unique)
    return [run for run in unique if run.id not in keyless_ids]


def _find_resuming_without_key(connection: Connection, rows: Sequence[RunRow]) -> set[str]:
    """Return the IDs of the runs that have released their keys for good, or must finish compensating."""
    if not rows:
        return set()
    released = {run.id for run in rows if has_released_key(run)}
    unfinished = select(steps.c.run_id).where(IS_COMPENSATION, steps.c.state != StepState.DONE.value)
    compensating = connection.scalars(unfinished.where(among(steps.c.run_id, [run.id for run in rows])))
    return released.union(compensating)


def reacquire_unique_keys(
    context: StoreContext, connection: Connection, rows: Sequence[RunRow]
) -> dict[str, DuplicateRun]:
    """Give unique runs their keys again, and return an error by run ID for each conflict."""
    wanted = {run.id: describe_with_key(run) for run in rows}
    conflicts = acquire_unique_keys(context, connection, list(wanted.values()))
    return {run_id: held_key_error(run_id, wanted[run_id].row, holder_id) for run_id, holder_id in conflicts.items()}
