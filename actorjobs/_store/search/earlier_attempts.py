"""Summarize the earlier attempts of claimed runs, without loading their histories."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from sqlalchemy import ColumnElement, Connection, Executable, case, func, select

from actorjobs._model.claims import Claim, PreviousAttempt
from actorjobs._model.run import HistoryEntry, Outcome, RunState, parse_trace_id
from actorjobs._store.context import Repository, reads
from actorjobs._store.records import Snoozes
from actorjobs._store.schema.columns import among, epoch_micros
from actorjobs._store.schema.tables import attempts, events, runs
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.search.history import fetch_manual_retries
from actorjobs._store.sql.corruption import read_sanitized


@dataclass(frozen=True)
class _PreviousRow(TypedRow):
    run_id: str
    number: int
    outcome: str
    trace_id: str | None
    span_id: str | None


@dataclass(frozen=True)
class _SnoozeRow(TypedRow):
    total: int
    last_at: datetime | None
    last_attempt_ended_at: datetime | None

    def to_snoozes(self) -> Snoozes:
        return Snoozes(self.total, self.last_at, self.last_attempt_ended_at)


@dataclass(frozen=True)
class _RunSnoozeRow(_SnoozeRow):
    run_id: str


_OF_RUN = attempts.c.run_id == runs.c.id
_PREVIOUS = (
    _PreviousRow.select(attempts)
    .join_from(attempts, runs, _OF_RUN & (attempts.c.number == runs.c.attempt - 1))
    .where(among(runs.c.id))
)
_HAS_STARTED = (attempts.c.outcome != Outcome.INTERRUPTED.value) | attempts.c.error.is_not(None)
_LAST_OUTCOME = select(attempts.c.outcome).where(_OF_RUN, _HAS_STARTED).order_by(attempts.c.number.desc()).limit(1)
_RESTARTED = select(runs.c.id).where(among(runs.c.id), _LAST_OUTCOME.scalar_subquery() == Outcome.INTERRUPTED.value)
# A snooze with an error is a postponement by the worker.
_SNOOZED_AT = case(((attempts.c.outcome == Outcome.SNOOZED.value) & attempts.c.error.is_(None), attempts.c.ended_at))
_SNOOZE_AGGREGATES: Mapping[str, ColumnElement[Any]] = {
    "total": func.count(_SNOOZED_AT),
    "last_at": func.max(_SNOOZED_AT),
    "last_attempt_ended_at": func.max(attempts.c.ended_at),
}
_SNOOZES = _SnoozeRow.select(attempts, **_SNOOZE_AGGREGATES)
_SNOOZES_PER_RUN = _RunSnoozeRow.select(attempts, **_SNOOZE_AGGREGATES).group_by(attempts.c.run_id)


def _build_retry_times() -> Executable:
    """Build the query for each run's ID and retry time in microseconds."""
    is_own_event = events.c.run_id == attempts.c.run_id
    last_reopened = select(func.max(events.c.attempt)).where(is_own_event, events.c.event == "reopened")
    rescheduled_at = select(func.min(events.c.at)).where(
        is_own_event, events.c.attempt == attempts.c.number, events.c.state == RunState.SCHEDULED.value
    )
    newest_first = attempts.c.number.desc()
    started_at = func.coalesce(attempts.c.started_at, attempts.c.ended_at)
    next_started_at = func.lag(started_at).over(partition_by=attempts.c.run_id, order_by=newest_first)
    counted_until = case(
        (attempts.c.next_state == RunState.SCHEDULED.value, attempts.c.ended_at),
        else_=func.coalesce(rescheduled_at.scalar_subquery(), next_started_at, runs.c.claimed_at),
    )
    failure = case((attempts.c.outcome.in_([Outcome.FAILED.value, Outcome.TIMED_OUT.value]), 1), else_=0)
    later_failures = func.sum(failure).over(partition_by=attempts.c.run_id, order_by=newest_first) - failure
    periods = (
        select(
            attempts.c.run_id,
            runs.c.failures,
            later_failures.label("later_failures"),
            (epoch_micros(counted_until) - epoch_micros(started_at)).label("micros"),
        )
        .join_from(attempts, runs, _OF_RUN)
        .where(among(runs.c.id), attempts.c.number > func.coalesce(last_reopened.scalar_subquery(), 0))
        .subquery()
    )
    is_charged = periods.c.later_failures < periods.c.failures
    return select(periods.c.run_id, func.sum(periods.c.micros)).where(is_charged).group_by(periods.c.run_id)


_RETRY_TIMES = _build_retry_times()


class EarlierAttempts(Repository):
    """The repository behind `store.earlier_attempts`."""

    @reads
    def find_previous(self, connection: Connection, claims: Sequence[Claim]) -> Sequence[PreviousAttempt | None]:
        """Return the attempt before each claim."""
        run_ids = [claim.run_id for claim in claims]
        stored = connection.execute(_PREVIOUS, {"ids": run_ids}).mappings()
        rows = read_sanitized(_PreviousRow, attempts, stored)
        by_attempt = {(row.run_id, row.number): row for row in rows}

        def find(claim: Claim) -> PreviousAttempt | None:
            row = by_attempt.get((claim.run_id, claim.attempt - 1))
            if row is None:
                return None
            trace_id = row.trace_id or parse_trace_id(claim.traceparent)
            return PreviousAttempt(Outcome(row.outcome), trace_id, row.span_id)

        return [find(claim) for claim in claims]

    @reads
    def have_restarted_actor(self, connection: Connection, run_ids: Sequence[str]) -> Sequence[bool]:
        """Return whether the last attempt of each run that started ended with `RestartActor`."""
        restarted = set(connection.scalars(_RESTARTED, {"ids": list(run_ids)}))
        return [run_id in restarted for run_id in run_ids]

    @reads
    def measure_retry_times(self, connection: Connection, run_ids: Sequence[str]) -> Sequence[timedelta]:
        """Return the time that counts toward each run's `max_elapsed`, up to its claim.

        It starts with the first failure that was charged to the run, or after a manual
        retry, and excludes the periods in which the run was scheduled.
        """
        rows = connection.execute(_RETRY_TIMES, {"ids": list(run_ids)})
        micros = {run_id: int(total or 0) for run_id, total in rows}
        return [timedelta(microseconds=micros.get(run_id, 0)) for run_id in run_ids]

    @reads
    def list_manual_retries(self, connection: Connection, run_ids: Sequence[str]) -> Sequence[Sequence[HistoryEntry]]:
        """Return the `reopened` entries of each run in time order."""
        retries = fetch_manual_retries(connection, run_ids)
        return [retries[run_id] for run_id in run_ids]

    @reads
    def count_snoozes(self, connection: Connection, run_ids: Sequence[str]) -> Sequence[Snoozes]:
        """Summarize the snoozes of each run's handler."""
        query = _SNOOZES_PER_RUN.where(among(attempts.c.run_id, run_ids))
        rows = _RunSnoozeRow.read_all(connection.execute(query).mappings())
        found = {row.run_id: row.to_snoozes() for row in rows}
        return [found.get(run_id, Snoozes()) for run_id in run_ids]

    @reads
    def count_snoozes_before(self, connection: Connection, run_id: str, at: datetime) -> Snoozes:
        """Summarize a run's snoozes before the attempt that was running at a time."""
        of_run = attempts.c.run_id == run_id
        number = connection.scalar(select(func.max(attempts.c.number)).where(of_run, attempts.c.started_at <= at))
        query = _SNOOZES.where(of_run, attempts.c.number < (number or 0))
        return _SnoozeRow.read(connection.execute(query).mappings().one()).to_snoozes()
