"""Watch SQLite stores for changes of a run's state that `lifecycle.TABLE` does not allow.

A temporary trigger reports them. It does not abort the statement, because a worker would
log that error and carry on. Other processes and database servers are not watched.
"""

from __future__ import annotations

import sqlite3
import traceback
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import Connection, Engine, event

import actorjobs
from actorjobs._model.lifecycle import TABLE
from actorjobs._model.run import RunState
from actorjobs._store.backends.sqlite import database as sqlite
from tests.support import ROOT

_PACKAGE = Path(actorjobs.__file__).parent
_ALLOWED = ", ".join(sorted({f"({before} {after})" for (before, _), after in TABLE.items()}))
_TRIGGER = f"""
CREATE TEMP TRIGGER IF NOT EXISTS watch_states AFTER UPDATE OF state ON main.actorjobs_runs
WHEN old.state != new.state AND instr('{_ALLOWED}', '(' || old.state || ' ' || new.state || ')') = 0
BEGIN SELECT report_state_change(old.state, new.state); END
"""
_forbidden: list[str] = []


def _report(before: object, after: object) -> None:
    frames = traceback.extract_stack()[:-1]
    own = [frame for frame in frames if Path(frame.filename).is_relative_to(_PACKAGE)]
    tests = [frame for frame in frames if Path(frame.filename).is_relative_to(ROOT / "tests")]
    # A test may put a run into any state, including a corrupt one, with its own statement.
    is_forged = not own or (tests and frames.index(tests[-1]) > frames.index(own[-1]))
    if not is_forged and before in list(RunState):
        _forbidden.append(f"{before} -> {after}\n{''.join(traceback.format_list(own[-3:]))}")


def watch_connection(connection: sqlite3.Connection) -> None:
    """Watch a connection to a migrated database."""
    connection.execute(_TRIGGER)
    connection.create_function("report_state_change", 2, _report)


def watch_stores(patch: pytest.MonkeyPatch) -> None:
    """Watch the writing connection of each SQLite store that is opened from now on."""
    create_engine = sqlite._create_engine

    def create_watched_engine(*args: Any, writer: bool = True, **options: Any) -> Engine:
        engine = create_engine(*args, writer=writer, **options)
        if writer:  # Listen first, because a rollback would drop a trigger that is created in the transaction.
            event.listen(engine, "begin", _watch_once, insert=True)
        return engine

    patch.setattr(sqlite, "_create_engine", create_watched_engine)


def _watch_once(connection: Connection) -> None:
    if "is_watched" not in connection.info:
        raw: Any = connection.connection.driver_connection
        with suppress(sqlite3.DatabaseError):  # The database may have no schema yet.
            watch_connection(raw)
            connection.info["is_watched"] = True


def check_state_changes() -> None:
    """Fail if a store has made a forbidden change since the last call."""
    changes = _forbidden.copy()
    _forbidden.clear()
    if changes:
        raise AssertionError("`lifecycle.TABLE` does not allow these changes of state:\n" + "\n".join(changes))
