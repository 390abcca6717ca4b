"""Compare the runs of a "keep the latest" key, which have the same `latest_key`.

A payload is newer than another if it has a later position (`build_position`). A retry keeps
the position, and a replay inherits it, so neither makes a payload newer. Only an edit of
a succeeded run's payload is new.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from sqlalchemy import ColumnElement, Connection, Select, select, true, tuple_

from actorjobs._store.context import StoreContext
from actorjobs._store.limits.positions import POSITION, build_position
from actorjobs._store.schema.bulk import fetch_among, update_all
from actorjobs._store.schema.columns import force_index
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.run_types import RunId, RunRow

_newer = runs.alias("newer_runs")


def _select_newer(condition: ColumnElement[bool]) -> Select[Any, Any]:
    """Select the ID of each run, and that of the last run with a newer payload that meets a condition."""
    newer = select(_newer.c.id).where(
        _newer.c.latest_key == runs.c.latest_key,
        _newer.c.namespace == runs.c.namespace,
        tuple_(*build_position(_newer).values()) > tuple_(*POSITION.values()),
        condition,
    )
    last = force_index(newer.order_by(_newer.c.inserted_at.desc()).limit(1), _newer, "actorjobs_runs_latest")
    return select(runs.c.id, last.scalar_subquery().label("newer_id"))


@dataclass(frozen=True)
class _Payload(RunId):
    latest_key: str
    order_at: datetime
    order_inserted_at: datetime
    insert_seq: int
    finished_at: datetime | None

    @property
    def position(self) -> tuple[datetime, datetime, int]:
        return self.order_at, self.order_inserted_at, self.insert_seq


_PAYLOADS = _Payload.select(runs, **POSITION).where(runs.c.latest_key.is_not(None))
_STARTED_PAYLOADS = _PAYLOADS.where(runs.c.attempt > 0)
_NEWER = _select_newer(true())
_NEWER_STARTED = _select_newer(_newer.c.attempt > 0)
_NEWER_STARTED_OR_WAITING = _select_newer((_newer.c.attempt > 0) | _newer.c.finished_at.is_(None))


def find_newer_payloads(connection: Connection, run_ids: Iterable[str], *, waiting: bool = False) -> dict[str, str]:
    """Return, by run ID, a run that has started with a newer payload. With `waiting`, it may have yet to start."""
    rows = fetch_among(connection, _NEWER_STARTED_OR_WAITING if waiting else _NEWER_STARTED, runs.c.id, run_ids)
    return {row["id"]: row["newer_id"] for row in rows if row["newer_id"] is not None}


def find_unpositioned(connection: Connection, rows: Sequence[RunRow], now: datetime) -> set[str]:
    """Return the IDs of the payloads that need no position when they are retried, so that they block no run.

    Such a payload is the newest of its key and is not due yet, so a later dispatch replaces it.
    """
    unstarted = [run for run in rows if run.latest_key and run.is_unique and not run.attempt]
    delayed_ids = [run.id for run in unstarted if run.order_at is None and run.available_at > now]
    return {row["id"] for row in fetch_among(connection, _NEWER, runs.c.id, delayed_ids) if row["newer_id"] is None}


def mark_overtaken(context: StoreContext, connection: Connection, run_ids: Iterable[str]) -> None:
    """Mark the runs that these runs have overtaken, before these runs are deleted."""
    started = _Payload.read_all(fetch_among(connection, _STARTED_PAYLOADS, runs.c.id, run_ids))
    if not started:
        return
    newest = {run.latest_key: run.position for run in sorted(started, key=lambda run: run.position)}
    # A busy key has many later runs. A later replay of an older payload is forced, and inherits the mark.
    now = context.now(connection)
    candidates = _PAYLOADS.where(
        runs.c.inserted_at <= max(run.finished_at or now for run in started),
        runs.c.namespace == context.namespace,
        runs.c.is_overtaken.is_(None),
    )
    rows = fetch_among(connection, force_index(candidates, runs, "actorjobs_runs_latest"), runs.c.latest_key, newest)
    overtaken_ids = {run.id for run in _Payload.read_all(rows) if run.position < newest[run.latest_key]}
    update_all(connection, overtaken_ids - {run.id for run in started}, is_overtaken=True)
