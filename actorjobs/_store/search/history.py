"""Build a run's history from its row, its attempts and its recorded events."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any

from sqlalchemy import Connection, select

from actorjobs._model.lifecycle import WAITING
from actorjobs._model.run import HistoryEntry, Run, RunState
from actorjobs._store.schema.bulk import fetch_among
from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.tables import attempts, events
from actorjobs._store.sql.corruption import read_json_column, sanitize_row
from actorjobs._store.sql.run_rows import read_error

RESCHEDULING_EVENTS = ("rescheduled", "reopened", "replaced")
"""The events that change when a run is due."""


def build_history(run: Run, attempt_rows: Sequence[Values], event_rows: Sequence[Values]) -> list[HistoryEntry]:
    """Merge the dispatch, each attempt's start and end, and the events in time order.

    Entries with the same time are ordered by attempt number, then by kind.
    """
    attempt_rows = [sanitize_row(attempts, row)[0] for row in attempt_rows]
    event_rows = [sanitize_row(events, row)[0] for row in event_rows]
    initial_state = _initial_state(run, attempt_rows, event_rows)
    # Only a dispatch through the admin API has an `accepted` row, which names the user.
    detail = next((_detail(row) for row in event_rows if row["event"] == "accepted"), dict[str, Any]())
    event_rows = [row for row in event_rows if row["event"] != "accepted"]
    accepted_at = _first_accepted_at(run, event_rows)
    ranked = [(0, HistoryEntry(at=accepted_at, event="accepted", state=initial_state, attempt=0, detail=detail))]
    for row in attempt_rows:
        if row["started_at"] is not None:
            ranked.append((1, _start_entry(row["started_at"], row["number"])))
        ranked.append((3, _end_entry(row)))
    ranked += [(2 if row["event"] == "cancel_requested" else 4, _event_entry(row)) for row in event_rows]
    if run.state is RunState.RUNNING and run.claimed_at is not None:
        ranked.append((1, _start_entry(run.claimed_at, run.attempt, {"worker": run.claimed_by})))
    ranked.sort(key=lambda item: (item[1].at, item[1].attempt, item[0]))
    return [entry for _, entry in ranked]


def fetch_manual_retries(connection: Connection, run_ids: Collection[str]) -> Mapping[str, Sequence[HistoryEntry]]:
    """Return the `reopened` entries of each run in time order, by run ID."""
    query = select(events).where(events.c.event == "reopened").order_by(events.c.at)
    entries: dict[str, list[HistoryEntry]] = defaultdict(list)
    for row in fetch_among(connection, query, events.c.run_id, run_ids):
        entries[row["run_id"]].append(_event_entry(sanitize_row(events, row)[0]))
    return entries


def find_dispatcher_name(event_rows: Sequence[Values]) -> str | None:
    """Return the admin API user who dispatched a run, given its events.

    A run that another dispatcher has replaced contains the data of both, so it belongs
    to neither.
    """
    names = {_detail(row).get("by") for row in event_rows if row["event"] in ("accepted", "replaced")}
    return names.pop() if len(names) == 1 and any(row["event"] == "accepted" for row in event_rows) else None


def _first_accepted_at(run: Run, event_rows: Sequence[Values]) -> datetime:
    """Return the original dispatch time, even if a later dispatch replaced the run."""
    times = [run.inserted_at]
    for row in event_rows:
        if row["event"] == "replaced":
            with suppress(KeyError, TypeError, ValueError):  # The row may be corrupt.
                times.append(datetime.fromisoformat(_detail(row)["accepted_at"]))
    return min(times)


def _initial_state(run: Run, attempt_rows: Sequence[Values], event_rows: Sequence[Values]) -> RunState:
    """Infer the initial state from `available_at`, unless it has since changed."""
    was_rescheduled = any(row["next_state"] in WAITING for row in attempt_rows) or any(
        row["event"] in RESCHEDULING_EVENTS for row in event_rows
    )
    is_delayed = run.available_at > run.inserted_at and not was_rescheduled
    return RunState.SCHEDULED if is_delayed else RunState.QUEUED


def _start_entry(at: datetime, number: int, detail: Mapping[str, Any] | None = None) -> HistoryEntry:
    return HistoryEntry(at=at, event="started", state=RunState.RUNNING, attempt=number, detail=detail or {})


def _end_entry(row: Values) -> HistoryEntry:
    detail: dict[str, Any] = {"worker": row["worker"]}
    error = read_error(row["error"])
    if error:
        detail |= {"error": error["name"], "message": error["message"]}
    state = RunState(row["next_state"])
    return HistoryEntry(at=row["ended_at"], event=row["outcome"], state=state, attempt=row["number"], detail=detail)


def _event_entry(row: Values) -> HistoryEntry:
    state = RunState(row["state"])
    return HistoryEntry(at=row["at"], event=row["event"], state=state, attempt=row["attempt"], detail=_detail(row))


def _detail(row: Values) -> dict[str, Any]:
    return read_json_column(row, "detail", dict, []) or {}
