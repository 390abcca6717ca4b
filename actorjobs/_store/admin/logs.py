"""Read the logs of attempts, and delete all but the newest logs of a run."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final

from sqlalchemy import Connection, select

from actorjobs._codec.encryption import is_encrypted, missing_key_error, parse_key_id
from actorjobs._model.claims import Settlement
from actorjobs._model.logs import LogLine
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.bulk import Change, fetch_among, update_rows
from actorjobs._store.schema.tables import attempts, runs
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.sql.corruption import read_json, read_sanitized

MAX_LOGGED_ATTEMPTS: Final = 20


@dataclass(frozen=True)
class _LoggedAttempt(TypedRow):
    run_id: str
    number: int
    ended_at: datetime
    log: str | None


@dataclass(frozen=True)
class _ExcessLog(TypedRow):
    """A run and its newest attempt whose log is over the limit, if any."""

    run_id: str
    number: int | None


_LOGGED_ATTEMPTS: Final = _LoggedAttempt.select(attempts)


def fetch_logs(context: StoreContext, connection: Connection, run_id: str) -> list[LogLine]:
    """Return the lines of a run's attempts, oldest first."""
    query = (
        _LOGGED_ATTEMPTS.where(attempts.c.run_id == run_id, attempts.c.log.is_not(None))
        .order_by(attempts.c.number.desc())
        .limit(MAX_LOGGED_ATTEMPTS)
    )
    lines: list[LogLine] = []
    for attempt in reversed(read_sanitized(_LoggedAttempt, attempts, context.fetch_all(connection, query))):
        lines += _read_lines(attempt)
    return lines


def _read_lines(attempt: _LoggedAttempt) -> list[LogLine]:
    """Return the lines of an attempt, or one line that explains why they cannot be read."""
    stored: Any = read_json(attempt.log, list)
    try:
        return [
            LogLine(
                attempt=attempt.number,
                at=datetime.fromtimestamp(at, UTC),
                level=str(level),
                logger=str(name),
                message=str(text),
            )
            for at, level, name, text in stored
        ]
    except (TypeError, ValueError, OverflowError, OSError):
        message = "The stored log cannot be read."
    if attempt.log is not None and is_encrypted(attempt.log):
        message = str(missing_key_error(parse_key_id(attempt.log)))
    return [LogLine(attempt=attempt.number, at=attempt.ended_at, level="ERROR", logger="actorjobs", message=message)]


class LogLimitHook:
    """The `SettleHook` that keeps only the newest `MAX_LOGGED_ATTEMPTS` logs of a run."""

    def select(self, settlements: Sequence[Settlement]) -> list[Settlement]:
        return [item for item in settlements if item.log is not None and item.claim.attempt > MAX_LOGGED_ATTEMPTS]

    def apply(self, connection: Connection, settled: Sequence[Settlement]) -> Collection[str]:
        logged = select(attempts.c.number).where(attempts.c.run_id == runs.c.id, attempts.c.log.is_not(None))
        excess = logged.order_by(attempts.c.number.desc()).offset(MAX_LOGGED_ATTEMPTS).limit(1)
        query = _ExcessLog.select(runs, run_id=runs.c.id, number=excess.scalar_subquery())
        run_ids = [settlement.claim.run_id for settlement in settled]
        changes: list[Change] = []
        for row in _ExcessLog.read_all(fetch_among(connection, query, runs.c.id, run_ids)):
            if row.number is not None:
                changes.append(({"run_id": row.run_id, "number": row.number}, {"log": None}))
        update_rows(connection, attempts, changes)
        return ()
