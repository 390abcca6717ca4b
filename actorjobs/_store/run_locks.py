"""Lock runs before writing to their journals, messages or streams."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from sqlalchemy import Connection, bindparam

from actorjobs._model.claims import Fence
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.columns import among, force_index
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.corruption import read_sanitized
from actorjobs._store.sql.run_types import LockedRun

_RUNS = LockedRun.select(runs).where(runs.c.namespace == bindparam("namespace"), among(runs.c.id)).order_by(runs.c.id)
_BY_PRIMARY_KEY = force_index(_RUNS, runs, "PRIMARY")
_LOCK = {skip_locked: _BY_PRIMARY_KEY.with_for_update(skip_locked=skip_locked) for skip_locked in (True, False)}


def lock_runs(
    context: StoreContext, connection: Connection, run_ids: Collection[str], *, skip_locked: bool = True
) -> tuple[dict[str, LockedRun], set[str]]:
    """Lock these runs in ID order, and return their rows and the skipped IDs."""
    if not run_ids:
        return {}, set()
    parameters = {"namespace": context.namespace, "ids": sorted(run_ids)}
    rows = connection.execute(_LOCK[skip_locked], parameters).mappings()
    locked = {run.id: run for run in read_sanitized(LockedRun, runs, rows)}
    if not skip_locked or len(locked) == len(run_ids):
        return locked, set()
    existing = set(connection.scalars(_RUNS, parameters))
    return locked, existing.difference(locked)


def is_owned(fence: Fence, locked: Mapping[str, LockedRun]) -> bool:
    """Return `True` if an attempt still owns its run, which must be among the locked runs."""
    run = locked.get(fence.run_id)
    if run is None:
        return False
    return run.is_running and run.attempt == fence.attempt and run.claimed_by == fence.owner
