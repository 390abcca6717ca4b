"""The columns of a run that change together: its state, its due time, and four that follow them.

- `finished_at` is set exactly while the run is finished.
- `unique_digest` is cleared when the run ends without succeeding, which frees its unique key.
- `partition_key` is cleared with a new due time, so that a claim places the run again.
- `seq` grows each time the run starts to wait again, so that a reader can tell its waits apart.

Every update of a state or a due time takes its values from here, except in the statements
that claim and settle runs, whose SQL differs by database. `_model.lifecycle.TABLE` has the
changes that are allowed.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from sqlalchemy import Connection

from actorjobs._model.run import BLOCKED_UNTIL, RunState
from actorjobs._store.schema.bulk import update_all, update_runs
from actorjobs._store.schema.tables import runs

_MOVED = {"partition_key": "", "seq": runs.c.seq + 1}


def ended(state: RunState, now: datetime) -> dict[str, Any]:
    """Return the values of a run that ends without succeeding."""
    return {"state": state.value, "finished_at": now, "unique_digest": None}


def quarantined(now: datetime) -> dict[str, Any]:
    """Return the values of a corrupt run, which may be running, and then gives up its slot."""
    return ended(RunState.DEAD_LETTERED, now) | {"partition_key": ""}


def due(at: datetime, state: RunState | None = None) -> dict[str, Any]:
    """Return the values of a waiting run with a new due time, for `update_all`."""
    return _timing(at, state) | _MOVED


def moved() -> dict[str, Any]:
    """Return the values of a waiting run that keeps its due time in another queue, for `update_all`."""
    return dict(_MOVED)


def set_due_times(connection: Connection, due_times: Mapping[str, datetime]) -> None:
    """Apply `due` with a time for each run. This takes two statements, because `update_runs` takes no expressions."""
    update_runs(connection, {run_id: _timing(at) for run_id, at in due_times.items()})
    update_all(connection, due_times, **_MOVED)


def reopened(now: datetime) -> dict[str, Any]:
    """Return the values of a finished run that is queued again, for `update_all`."""
    return due(now, RunState.QUEUED) | {"finished_at": None}


def blocked() -> dict[str, Any]:
    """Return the values that override `reopened` for a run with dependencies, which holds no key until they are met."""
    return _timing(BLOCKED_UNTIL, RunState.SCHEDULED) | {"unique_digest": None}


def redirected(at: datetime, state: RunState) -> dict[str, Any]:
    """Return the values of a run that this transaction has just reopened or settled, which set the other columns."""
    return _timing(at, state)


def admitted(at: datetime, seq: int, state: RunState | None = None) -> dict[str, Any]:
    """Return the values of a run that is unblocked or replaced, whose partition comes from its dispatch."""
    return _timing(at, state) | {"seq": seq}


def accepted(now: datetime) -> dict[str, Any]:
    """Return the values that move the insert of a due run to `now`, before any other transaction sees it."""
    return _timing(now) | {"inserted_at": now}


def _timing(at: datetime, state: RunState | None = None) -> dict[str, Any]:
    return {"available_at": at} if state is None else {"state": state.value, "available_at": at}
