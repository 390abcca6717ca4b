"""Lock runs before writing to their journals, messages or streams."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from sqlalchemy import Connection, bindparam, select

from actorjobs._model.claims import Fence
from actorjobs._model.run import RunState
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.columns import Values, among, force_index
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.corruption import sanitize_row

_LOCKED_COLUMNS = (
    *("id", "state", "queue", "job", "tenant", "attempt", "claimed_by", "available_at"),
    *("replayed_as", "idempotency_key", "cancel_requested_at", "lost_attempts", "order_key"),
)
_RUNS = (
    select(*runs.c[*_LOCKED_COLUMNS])
    .where(runs.c.namespace == bindparam("namespace"), among(runs.c.id))
    .order_by(runs.c.id)
)
_LOCK = {skip_locked: _RUNS.with_for_update(skip_locked=skip_locked) for skip_locked in (True, False)}


def lock_runs(
    context: StoreContext, connection: Connection, run_ids: Collection[str], *, skip_locked: bool = True
) -> tuple[dict[str, Values], set[str]]:
    """Lock these runs in ID order, and return their rows and the skipped IDs."""
    parameters = {"namespace": context.namespace, "ids": sorted(run_ids)}
    query = force_index(_LOCK[skip_locked], runs, "PRIMARY")
    rows = connection.execute(query, parameters).mappings() if run_ids else ()
    locked: dict[str, Values] = {row["id"]: sanitize_row(runs, row)[0] for row in rows}
    existing = connection.execute(_RUNS, parameters).scalars() if skip_locked and len(locked) < len(run_ids) else ()
    return locked, set(existing).difference(locked)


def is_owned(fence: Fence, locked: Mapping[str, Values]) -> bool:
    """Return `True` if an attempt still owns its run, which must be among the locked runs."""
    run = locked.get(fence.run_id)
    owner = (RunState.RUNNING, fence.attempt, fence.owner)
    return run is not None and (run["state"], run["attempt"], run["claimed_by"]) == owner
