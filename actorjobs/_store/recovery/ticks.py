"""Apply a schedule's `overlap=` to the retries and replays of its runs.

A schedule knows only its last run, so a recovered tick takes that place. Lock the runs
before their schedules, as `transfer_schedules` does. A tick takes the locks in the opposite
order, but it skips locked schedules, and locks only an unfinished run, which no recovery needs.
"""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from sqlalchemy import Connection

from actorjobs._codec.encryption import is_encrypted
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.bulk import Change, fetch_among, update_rows
from actorjobs._store.schema.tables import runs, schedules
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.sql.corruption import read_json
from actorjobs._store.sql.run_types import RunId, RunRow
from actorjobs.errors import RunStateConflict


class ScheduleBusy(RunStateConflict):
    """A tick cannot be recovered yet, because its schedule does not allow overlap."""

    def __init__(self, schedule: str, run_id: str) -> None:
        super().__init__(
            f"Schedule {schedule!r} does not allow overlap, so its ticks are recovered one at a time. "
            f"Try again when run {run_id} has finished, or dismiss the ticks that you do not need with `runs cancel`. "
            f"If the schedule always has an unfinished run, first use `schedules pause {shlex.quote(schedule)}`."
        )
        self.schedule = schedule


@dataclass(frozen=True)
class _Schedule(TypedRow):
    name: str
    timing: str
    envelope: str
    last_run: str | None

    @property
    def allows_overlap(self) -> bool:
        timing: dict[str, Any] = read_json(self.timing, dict) or {}
        return bool(timing.get("overlap", "allow") == "allow")

    def may_have_created(self, run: RunRow) -> bool:
        """Return `False` for another tenant's run, because any dispatch can set `meta`."""
        envelope: dict[str, Any] = read_json(self.envelope, dict) or {}
        if "tenant" not in envelope:
            return True
        tenant: str = envelope["tenant"] or ""
        return tenant == run.tenant


@dataclass(frozen=True)
class _LastRun(RunId):
    order_key: str | None


def get_schedule_name(meta: Mapping[str, Any], parent: str | None) -> str | None:
    """Return the schedule that a run's `meta` names, unless the run has a parent, which may have passed it on."""
    if parent is not None or "tick" not in meta:
        return None
    name = meta.get("schedule")
    return name if isinstance(name, str) else None


def _find_schedule_name(run: RunRow) -> str | None:
    if is_encrypted(run.meta):  # This process lacks the key, but the idempotency key of a tick starts with the name.
        return (run.idempotency_key or "").rpartition("@")[0]
    return get_schedule_name(read_json(run.meta, dict) or {}, run.parent)


def find_busy_ticks(context: StoreContext, connection: Connection, rows: Iterable[RunRow]) -> dict[str, ScheduleBusy]:
    """Return the errors that `claim_schedules` would return, without locking or changing anything."""
    return _decide(context, connection, rows, {}, lock=False)[1]


def claim_schedules(
    context: StoreContext, connection: Connection, rows: Iterable[RunRow], busy: Mapping[str, ScheduleBusy]
) -> dict[str, ScheduleBusy]:
    """Make the oldest of these locked runs the last run of each idle schedule that does not allow overlap.

    `busy` has the schedules that have refused an older tick in the same bulk operation, by name.

    Returns:
        An error by run ID for each of the other ticks.
    """
    changes, errors = _decide(context, connection, rows, busy, lock=True)
    update_rows(connection, schedules, changes)
    return errors


def _decide(
    context: StoreContext,
    connection: Connection,
    rows: Iterable[RunRow],
    busy: Mapping[str, ScheduleBusy],
    *,
    lock: bool,
) -> tuple[list[Change], dict[str, ScheduleBusy]]:
    ticks = defaultdict[str, list[RunRow]](list)
    for run in sorted(rows, key=lambda run: run.id):
        if name := _find_schedule_name(run):
            ticks[name].append(run)
    exclusive = _fetch_exclusive(context, connection, ticks, lock=lock)
    last_ids = [schedule.last_run for schedule in exclusive if schedule.last_run]
    unfinished = context.fetch_by_id(connection, _LastRun, last_ids, runs.c.finished_at.is_(None))

    changes: list[Change] = []
    errors: dict[str, ScheduleBusy] = {}
    for schedule in exclusive:
        error = busy.get(schedule.name)
        last = unfinished.get(schedule.last_run or "")
        if last is not None:
            error = ScheduleBusy(schedule.name, last.id)
        for run in filter(schedule.may_have_created, ticks[schedule.name]):
            if last is not None and run.is_order_holder and run.order_key == last.order_key:
                continue  # The unfinished run cannot start before this one has finished.
            if error is None:
                changes.append(({"namespace": context.namespace, "name": schedule.name}, {"last_run": run.id}))
                error = ScheduleBusy(schedule.name, run.id)
            else:
                errors[run.id] = error
    return changes, errors


def _fetch_exclusive(
    context: StoreContext, connection: Connection, names: Collection[str], *, lock: bool
) -> list[_Schedule]:
    """Fetch the schedules with these names that do not allow overlap."""
    query = _Schedule.select(schedules).where(schedules.c.namespace == context.namespace).order_by(schedules.c.name)
    if lock:
        query = query.with_for_update()
    rows = context.decrypt_rows(fetch_among(connection, query, schedules.c.name, names))
    return [schedule for schedule in _Schedule.read_all(rows) if not schedule.allows_overlap]
