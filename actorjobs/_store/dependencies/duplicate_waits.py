"""Record the started duplicates that blocked unique runs wait for.

Such a duplicate may have missed the writes of the run's dependencies, so the run must not
join it. It is not a dependency, because the run starts however the duplicate ends.

The unique key decides whether a run may start. A row in `actorjobs_waits` only lets the end
of the duplicate trigger a check, lets the sweep skip the run until then, and explains the
wait. A row that is left behind, as by a cancellation, is deleted with its run.

The row is written while the duplicate is locked. The duplicate therefore finishes either
before that, and has freed its key, or afterward, when the check that follows sees the row.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from sqlalchemy import Connection, insert, select

from actorjobs._store.schema.bulk import delete_rows, fetch_among, insert_rows
from actorjobs._store.schema.columns import is_found
from actorjobs._store.schema.tables import WAITING_FOR_DUPLICATE, runs, waits

_NAME: Final = "\tduplicate"
"""The name of the wait. The tab keeps it from matching the name of a journal entry."""

_WAITS = select(waits.c.run_id, waits.c.awaited_id).where(waits.c.state == WAITING_FOR_DUPLICATE)
_duplicates = runs.alias("duplicates")
_HOLDS_KEY = is_found(
    select(_duplicates.c.id)
    .where(_duplicates.c.id == waits.c.awaited_id, _duplicates.c.unique_digest.is_not(None), _duplicates.c.attempt > 0)
    .correlate(waits)
)
_CURRENT_WAITS = _WAITS.where(_HOLDS_KEY)

WAITS_FOR_DUPLICATE = is_found(
    _CURRENT_WAITS.with_only_columns(waits.c.run_id).where(waits.c.run_id == runs.c.id).correlate(runs)
)
"""The SQL condition that the duplicate that a run waits for still holds the key."""


def record_duplicate_waits(connection: Connection, *, ended: Iterable[str], begun: Mapping[str, str]) -> None:
    """Remove the waits of locked runs, and then add the waits for these duplicates, by run ID."""
    delete_rows(connection, waits, ({"run_id": run_id, "name": _NAME} for run_id in ended))
    values = {"name": _NAME, "source": _NAME, "state": WAITING_FOR_DUPLICATE}
    rows = [{**values, "run_id": run_id, "awaited_id": duplicate_id} for run_id, duplicate_id in begun.items()]
    insert_rows(connection, insert(waits), rows)


def find_awaited_duplicates(connection: Connection, run_ids: Iterable[str], *, current: bool = False) -> dict[str, str]:
    """Return the duplicate that each run has last waited for. With `current`, it must still hold the key."""
    rows = fetch_among(connection, _CURRENT_WAITS if current else _WAITS, waits.c.run_id, run_ids)
    return {row["run_id"]: row["awaited_id"] for row in rows}


def find_waiting_runs(connection: Connection, duplicate_ids: Iterable[str]) -> set[str]:
    """Return the IDs of the runs that have waited for these duplicates."""
    return {row["run_id"] for row in fetch_among(connection, _WAITS, waits.c.awaited_id, duplicate_ids)}
