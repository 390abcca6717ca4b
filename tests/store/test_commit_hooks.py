"""Callbacks for the end of an application's transaction."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from functools import cache

import pytest
from sqlalchemy import Connection, create_engine, event
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from actorjobs._store import commit_hooks
from actorjobs._store.commit_hooks import (
    OBSERVED_OPTION,
    after_transaction,
    is_commit_observed,
    listen_to_sessions,
    watch_transaction,
)


@pytest.fixture
def session() -> Iterator[Session]:
    with Session() as session:
        yield session


@pytest.fixture
def connection() -> Iterator[Connection]:
    engine = create_engine("sqlite://")
    with engine.connect() as connection:
        yield connection
    engine.dispose()


@pytest.fixture(params=["session", "connection"])
def tx(request: pytest.FixtureRequest) -> Session | Connection:
    return request.getfixturevalue(request.param)


def watch(tx: object) -> list[bool]:
    """Return a list that receives the outcome of the current transaction."""
    outcomes: list[bool] = []
    watch_transaction(tx, outcomes.append)
    return outcomes


@pytest.mark.parametrize(("ending", "is_committed"), [("commit", True), ("rollback", False), ("close", False)])
def test_callback_receives_the_outcome(tx: Session | Connection, ending: str, is_committed: bool) -> None:
    outcomes = watch(tx)
    assert outcomes == []
    getattr(tx, ending)()
    assert outcomes == [is_committed]


def test_callback_ignores_later_transactions(tx: Session | Connection) -> None:
    outcomes = watch(tx)
    tx.commit()
    tx.begin().rollback()
    tx.begin().commit()
    assert outcomes == [True]


@pytest.mark.parametrize(("ending", "is_committed"), [("commit", True), ("rollback", False)])
def test_releasing_a_savepoint_is_not_a_commit(tx: Session | Connection, ending: str, is_committed: bool) -> None:
    with tx.begin_nested():
        outcomes = watch(tx)
    assert outcomes == []
    getattr(tx, ending)()
    assert outcomes == [is_committed]


def test_savepoint_rollback_affects_only_the_callbacks_within_it(tx: Session | Connection) -> None:
    before = watch(tx)
    savepoint = tx.begin_nested()
    inside = watch(tx)
    with tx.begin_nested():
        nested = watch(tx)
    savepoint.rollback()
    assert (before, inside, nested) == ([], [False], [False])
    tx.commit()
    assert (before, inside, nested) == ([True], [False], [False])


def test_callbacks_run_in_the_order_of_their_registration(session: Session) -> None:
    calls: list[str] = []
    after_transaction(session, lambda _: calls.append("first"))
    after_transaction(session, lambda _: calls.append("second"))
    session.commit()
    assert calls == ["first", "second"]


def test_callback_ignores_other_sessions(session: Session) -> None:
    outcomes = watch(session)
    with Session() as other, other.begin():
        watch(other)
    assert outcomes == []


async def test_async_session_reports_its_commit() -> None:
    async with AsyncSession() as session:
        outcomes = watch(session)
        await session.commit()
    assert outcomes == [True]


def test_plain_connection_is_ignored_unless_it_is_watched(connection: Connection) -> None:
    outcomes: list[bool] = []
    with connection.begin():
        after_transaction(connection, outcomes.append)
    assert outcomes == []


def test_only_commits_of_sessions_and_framework_connections_are_observed(
    session: Session, connection: Connection
) -> None:
    assert is_commit_observed(session)
    assert is_commit_observed(AsyncSession())
    assert not is_commit_observed(object())
    with closing(sqlite3.connect(":memory:")) as driver_connection:
        assert not is_commit_observed(driver_connection)
    assert not is_commit_observed(connection)
    assert is_commit_observed(connection.execution_options(**{OBSERVED_OPTION: True}))


def test_first_callback_can_be_registered_by_a_listener_of_the_application(monkeypatch: pytest.MonkeyPatch) -> None:
    """SQLAlchemy fails a commit if a listener is added while its listeners are being called."""

    class FreshSession(Session):
        """A stand-in for `Session` in a process that has not added its listeners yet."""

    def dispatch_in_another_session(_session: Session) -> None:
        with FreshSession() as other:
            after_transaction(other, outcomes.append)

    outcomes: list[bool] = []
    monkeypatch.setattr("sqlalchemy.orm.Session", FreshSession)
    monkeypatch.setattr(commit_hooks, "_listen", cache(commit_hooks._listen.__wrapped__))
    listen_to_sessions()
    event.listen(FreshSession, "after_commit", dispatch_in_another_session)
    with FreshSession() as session:
        session.commit()
    assert outcomes == [False]
