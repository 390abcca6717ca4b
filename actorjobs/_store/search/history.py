"""Build a run's history from its row, its attempts and its recorded events."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from enum import IntEnum
from typing import Any

from sqlalchemy import Connection

from actorjobs._model.lifecycle import WAITING
from actorjobs._model.run import HistoryEntry, Run, RunState
from actorjobs._store.schema.bulk import fetch_among
from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.tables import attempts, events
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.sql.corruption import read_json, read_sanitized
from actorjobs._store.sql.run_rows import read_error

RESCHEDULING_EVENTS = ("rescheduled", "reopened", "replaced")
"""The events that change when a run is due."""


@dataclass(frozen=True)
class _AttemptRow(TypedRow):
    number: int
    outcome: str
    next_state: str
    started_at: datetime | None
    ended_at: datetime
    worker: str | None
    error: str | None

    @property
    def has_rescheduled_run(self) -> bool:
        return self.next_state in WAITING


@dataclass(frozen=True)
class _EventRow(TypedRow):
    id: int
    run_id: str
    at: datetime
    event: str
    state: str
    attempt: int
    detail: str | None


@dataclass(frozen=True)
class _EventDetail(TypedRow):
    event: str
    detail: str | None


class _Rank(IntEnum):
    """The order of the entries that have the same time and attempt number."""

    ACCEPTED = 0
    STARTED = 1
    CANCEL_REQUESTED = 2
    ENDED = 3
    OTHER_EVENT = 4


_MANUAL_RETRIES = _EventRow.select(events).where(events.c.event == "reopened").order_by(events.c.at)


def build_history(run: Run, attempt_rows: Sequence[Values], event_rows: Sequence[Values]) -> list[HistoryEntry]:
    """Merge the dispatch, each attempt's start and end, and the events in time order.

    Entries with the same time are ordered by attempt number, then by kind.
    """
    finished = read_sanitized(_AttemptRow, attempts, attempt_rows)
    recorded = read_sanitized(_EventRow, events, event_rows)

    ranked = [(_Rank.ACCEPTED, _accepted_entry(run, finished, recorded))]
    for attempt in finished:
        if attempt.started_at is not None:
            ranked.append((_Rank.STARTED, _start_entry(attempt.started_at, attempt.number)))
        ranked.append((_Rank.ENDED, _end_entry(attempt)))
    for row in recorded:
        if row.event == "cancel_requested":
            ranked.append((_Rank.CANCEL_REQUESTED, _event_entry(row)))
        elif row.event != "accepted":
            ranked.append((_Rank.OTHER_EVENT, _event_entry(row)))
    if run.state is RunState.RUNNING and run.claimed_at is not None:
        ranked.append((_Rank.STARTED, _start_entry(run.claimed_at, run.attempt, {"worker": run.claimed_by})))
    return [entry for _, entry in sorted(ranked, key=_sort_key)]


def _sort_key(ranked: tuple[_Rank, HistoryEntry]) -> tuple[datetime, int, _Rank]:
    rank, entry = ranked
    return entry.at, entry.attempt, rank


def fetch_manual_retries(connection: Connection, run_ids: Collection[str]) -> Mapping[str, Sequence[HistoryEntry]]:
    """Return the `reopened` entries of each run in time order, by run ID."""
    entries: dict[str, list[HistoryEntry]] = defaultdict(list)
    stored = fetch_among(connection, _MANUAL_RETRIES, events.c.run_id, run_ids)
    for row in read_sanitized(_EventRow, events, stored):
        entries[row.run_id].append(_event_entry(row))
    return entries


def find_dispatcher_name(event_rows: Sequence[Values]) -> str | None:
    """Return the admin API user who dispatched a run, given its events.

    A run that another dispatcher has replaced contains the data of both, so it belongs
    to neither.
    """
    rows = _EventDetail.read_all(event_rows)
    if not any(row.event == "accepted" for row in rows):
        return None
    dispatches = [row for row in rows if row.event in ("accepted", "replaced")]
    names = {_parse_detail(row.detail).get("by") for row in dispatches}
    return names.pop() if len(names) == 1 else None


def _accepted_entry(run: Run, finished: Sequence[_AttemptRow], recorded: Sequence[_EventRow]) -> HistoryEntry:
    # Only a dispatch through the admin API has an `accepted` row, which names the user.
    accepted = [row for row in recorded if row.event == "accepted"]
    detail = _parse_detail(accepted[0].detail) if accepted else {}
    state = _initial_state(run, finished, recorded)
    return HistoryEntry(at=_first_accepted_at(run, recorded), event="accepted", state=state, attempt=0, detail=detail)


def _first_accepted_at(run: Run, recorded: Sequence[_EventRow]) -> datetime:
    """Return the original dispatch time, even if a later dispatch replaced the run."""
    times = [run.inserted_at]
    for row in recorded:
        if row.event == "replaced":
            with suppress(KeyError, TypeError, ValueError):  # The row may be corrupt.
                times.append(datetime.fromisoformat(_parse_detail(row.detail)["accepted_at"]))
    return min(times)


def _initial_state(run: Run, finished: Sequence[_AttemptRow], recorded: Sequence[_EventRow]) -> RunState:
    """Infer the initial state from `available_at`, unless it has since changed."""
    by_attempt = any(attempt.has_rescheduled_run for attempt in finished)
    by_event = any(row.event in RESCHEDULING_EVENTS for row in recorded)
    was_rescheduled = by_attempt or by_event
    is_delayed = run.available_at > run.inserted_at and not was_rescheduled
    return RunState.SCHEDULED if is_delayed else RunState.QUEUED


def _start_entry(at: datetime, number: int, detail: Mapping[str, Any] | None = None) -> HistoryEntry:
    return HistoryEntry(at=at, event="started", state=RunState.RUNNING, attempt=number, detail=detail or {})


def _end_entry(attempt: _AttemptRow) -> HistoryEntry:
    detail: dict[str, Any] = {"worker": attempt.worker}
    error = read_error(attempt.error)
    if error:
        detail |= {"error": error["name"], "message": error["message"]}
    state = RunState(attempt.next_state)
    return HistoryEntry(at=attempt.ended_at, event=attempt.outcome, state=state, attempt=attempt.number, detail=detail)


def _event_entry(row: _EventRow) -> HistoryEntry:
    detail = _parse_detail(row.detail)
    return HistoryEntry(at=row.at, event=row.event, state=RunState(row.state), attempt=row.attempt, detail=detail)


def _parse_detail(text: str | None) -> dict[str, Any]:
    """Parse the detail of an event. The result is empty if the detail is missing or corrupt."""
    return read_json(text, dict) or {}
