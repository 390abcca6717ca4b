"""The history of a run, put together from its row, its attempts and the recorded events."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any

from actorjobs._model.lifecycle import WAITING
from actorjobs._model.run import HistoryEntry, Run, RunState
from actorjobs._store.schema.tables import attempts, events
from actorjobs._store.sql.rows import Row, read_error, read_json_column, sanitize_row

MOVING = ("rescheduled", "reopened", "replaced")
"""Recorded events that give a run another time to be due."""


def build_history(run: Run, ended: Sequence[Row], noted: Sequence[Row]) -> list[HistoryEntry]:
    """Everything that happened to a run, in order: its acceptance, each attempt's start and end, operators' acts.

    If two steps have the same time, the number of the attempt decides their order, then the kind of the step.
    """
    ended = [sanitize_row(attempts, row)[0] for row in ended]
    noted = [sanitize_row(events, row)[0] for row in noted]
    first = _first_state(run, ended, noted)
    steps = [(0, HistoryEntry(at=_first_accepted_at(run, noted), event="accepted", state=first, attempt=0))]
    for row in ended:
        if row["started_at"] is not None:
            steps.append((1, _started(row["started_at"], row["number"])))
        steps.append((3, _ended(row)))
    steps += [(2 if row["event"] == "cancel_requested" else 4, _noted(row)) for row in noted]
    if run.state is RunState.RUNNING and run.claimed_at is not None:
        steps.append((1, _started(run.claimed_at, run.attempt, {"worker": run.claimed_by})))
    steps.sort(key=lambda step: (step[1].at, step[1].attempt, step[0]))
    return [entry for _, entry in steps]


def _first_accepted_at(run: Run, noted: Sequence[Row]) -> datetime:
    """When the run was accepted for the first time: each dispatch that replaces it is accepted anew."""
    moments = [run.inserted_at]
    for row in noted:
        if row["event"] == "replaced":
            with suppress(KeyError, TypeError, ValueError):  # a damaged row
                moments.append(datetime.fromisoformat(_detail(row)["accepted_at"]))
    return min(moments)


def _first_state(run: Run, ended: Sequence[Row], noted: Sequence[Row]) -> RunState:
    """Whether a run was accepted for later: `available_at` tells as long as nothing has moved it."""
    is_moved = any(row["next_state"] in WAITING for row in ended) or any(row["event"] in MOVING for row in noted)
    waits_for_later = run.available_at > run.inserted_at and not is_moved
    return RunState.SCHEDULED if waits_for_later else RunState.QUEUED


def _started(at: datetime, number: int, detail: Mapping[str, Any] | None = None) -> HistoryEntry:
    return HistoryEntry(at=at, event="started", state=RunState.RUNNING, attempt=number, detail=detail or {})


def _ended(row: Row) -> HistoryEntry:
    detail: dict[str, Any] = {"worker": row["worker"]}
    if told := read_error(row):
        detail |= {"error": told["name"], "message": told["message"]}
    state = RunState(row["next_state"])
    return HistoryEntry(at=row["ended_at"], event=row["outcome"], state=state, attempt=row["number"], detail=detail)


def _noted(row: Row) -> HistoryEntry:
    state = RunState(row["state"])
    return HistoryEntry(at=row["at"], event=row["event"], state=state, attempt=row["attempt"], detail=_detail(row))


def _detail(row: Row) -> dict[str, Any]:
    return read_json_column(row, "detail", dict, []) or {}
