"""Acknowledge a write only after the synchronous standby has confirmed it.

If the wait for the standby is canceled, the transaction stays committed on the primary
alone. A retry then finds its work done and changes nothing, and PostgreSQL 18 commits
such a transaction without waiting. A *barrier* makes the commit wait anyway. The standby
receives the WAL in order, so it then has everything that the transaction has read.

The barrier must be in the transaction that did the reading, because the next transaction
may reach another primary.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, Engine, TextClause, event

from actorjobs.errors import StoreUnavailable

HAS_SYNCHRONOUS_STANDBY = "current_setting('synchronous_standby_names') <> ''"
# A commit waits only if the transaction has both an ID and a WAL record. A logical message provides both, and needs
# no privilege or lock. Rolling back its subtransaction hides the message from logical decoding.
_BARRIER = f"""DO $$ BEGIN
  IF {HAS_SYNCHRONOUS_STANDBY} THEN
    PERFORM pg_logical_emit_message(true, 'actorjobs', '');
    RAISE 'Roll back the message.';
  END IF;
EXCEPTION WHEN raise_exception THEN NULL;
END $$"""
_WAIT_FUNCTION = "SyncRepWaitForLSN"
"""The source of the warning about a canceled wait, whose text depends on the locale."""


@dataclass(slots=True)
class _Activity:
    has_lookup: bool = False
    has_change: bool = False


_activities = WeakKeyDictionary[Connection, _Activity]()
_unconfirmed = WeakSet[Any]()
"""The driver connections whose last commit stopped waiting for the standby."""


def mark_as_change(statement: TextClause) -> TextClause:
    """Declare that a `WITH` statement counts only the rows that it changes, to save a barrier."""
    return statement.execution_options(actorjobs_counts_changes=True)


def track_statements(target: Engine | Connection) -> None:
    """Record the statements for `barrier`. A repeated call has no effect."""
    if not event.contains(target, "after_execute", _record_statement):
        event.listen(target, "after_execute", _record_statement)


def _record_statement(connection: Connection, statement: Any, _many: Any, _one: Any, options: Any, result: Any) -> None:
    activity = _activities.get(connection)
    if activity is not None and not activity.has_change:
        is_text = isinstance(statement, TextClause)
        is_change = (
            getattr(statement, "is_dml", False)
            or "actorjobs_counts_changes" in options
            or (is_text and statement.text.lstrip().startswith(("INSERT", "UPDATE", "DELETE")))
        )
        activity.has_lookup |= not is_text
        activity.has_change = is_change and result.rowcount > 0


@contextmanager
def barrier(connection: Connection, *, lookups_only: bool = False) -> Generator[None]:
    """Make the transaction's commit wait for the standby even if the block changes nothing.

    With `lookups_only`, a block that executes only text statements gets no barrier.
    """
    activity = _activities[connection] = _Activity()
    try:
        yield
    finally:
        _activities.pop(connection, None)
    if not activity.has_change and (activity.has_lookup or not lookups_only):
        connection.exec_driver_sql(_BARRIER)


def record_warning(driver_connection: Any, warning: Any) -> None:
    """Record an asyncpg log message for `check_confirmed`."""
    if warning.server_source_function == _WAIT_FUNCTION:
        _unconfirmed.add(driver_connection)


def check_confirmed(driver_connection: Any) -> None:
    """Raise `StoreUnavailable` if the last commit's wait for the standby was canceled.

    PostgreSQL reports such a commit as a success, with a warning.
    """
    if driver_connection in _unconfirmed:
        _unconfirmed.discard(driver_connection)
        error = StoreUnavailable(
            "The wait for the synchronous standby was canceled, so a failover could lose this write. "
            "Check the standby, and try again."
        )
        error.may_have_committed = True
        raise error


@contextmanager
def confirm_commits(driver_connection: Any) -> Generator[None]:
    """Apply `check_confirmed` to a block that commits on an application's psycopg connection."""
    if not hasattr(driver_connection, "add_notice_handler"):  # psycopg2 reports only the text of a warning.
        yield
        return

    def record(warning: Any) -> None:
        if warning.source_function == _WAIT_FUNCTION:
            _unconfirmed.add(driver_connection)

    driver_connection.add_notice_handler(record)
    try:
        yield
    finally:
        driver_connection.remove_notice_handler(record)
    check_confirmed(driver_connection)
