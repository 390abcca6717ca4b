"""Read the logs of attempts, and delete all but the newest logs of a run."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import UTC, datetime
from typing import Any, Final

from sqlalchemy import Connection, select

from actorjobs._codec.encryption import is_encrypted, missing_key_error, parse_key_id
from actorjobs._model.claims import Settlement
from actorjobs._model.logs import LogLine
from actorjobs._store.context import StoreContext
from actorjobs._store.schema.bulk import fetch_among, update_rows
from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.tables import attempts, runs
from actorjobs._store.sql.corruption import read_json_column, sanitize_row

MAX_LOGGED_ATTEMPTS: Final = 20


def fetch_logs(context: StoreContext, connection: Connection, run_id: str) -> list[LogLine]:
    """Return the lines of a run's attempts, oldest first."""
    query = (
        select(*attempts.c["run_id", "number", "ended_at", "log"])
        .where(attempts.c.run_id == run_id, attempts.c.log.is_not(None))
        .order_by(attempts.c.number.desc())
        .limit(MAX_LOGGED_ATTEMPTS)
    )
    rows = context.fetch_all(connection, query)
    return [line for row in reversed(rows) for line in _read_lines(sanitize_row(attempts, row)[0])]


def _read_lines(row: Values) -> list[LogLine]:
    number = row["number"]
    stored: Any = read_json_column(row, "log", list, [])
    try:
        return [
            LogLine(
                attempt=number,
                at=datetime.fromtimestamp(at, UTC),
                level=str(level),
                logger=str(name),
                message=str(text),
            )
            for at, level, name, text in stored
        ]
    except (TypeError, ValueError, OverflowError, OSError):
        message = "The stored log cannot be read."
    if is_encrypted(row["log"]):
        message = str(missing_key_error(parse_key_id(row["log"])))
    return [LogLine(attempt=number, at=row["ended_at"], level="ERROR", logger="actorjobs", message=message)]


class LogLimitHook:
    """The `SettleHook` that keeps only the newest `MAX_LOGGED_ATTEMPTS` logs of a run."""

    def select(self, settlements: Sequence[Settlement]) -> list[Settlement]:
        return [item for item in settlements if item.log is not None and item.claim.attempt > MAX_LOGGED_ATTEMPTS]

    def apply(self, connection: Connection, settled: Sequence[Settlement]) -> Collection[str]:
        logged = select(attempts.c.number).where(attempts.c.run_id == runs.c.id, attempts.c.log.is_not(None))
        excess = logged.order_by(attempts.c.number.desc()).offset(MAX_LOGGED_ATTEMPTS).limit(1)
        query = select(runs.c.id.label("run_id"), excess.label("number"))
        rows = fetch_among(connection, query, runs.c.id, (settlement.claim.run_id for settlement in settled))
        update_rows(connection, attempts, ((row, {"log": None}) for row in rows if row["number"] is not None))
        return ()
