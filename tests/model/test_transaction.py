"""The values that `tx=` accepts. Raw connections are represented by their attributes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from actorjobs._model.transaction import check_transaction, get_driver, resolve_transaction
from actorjobs.errors import InvalidOption

IDLE = 0
IN_TRANSACTION = 2


def commit() -> None: ...


async def commit_async() -> None: ...


def asyncpg_connection(*, in_transaction: bool = True) -> SimpleNamespace:
    return SimpleNamespace(is_in_transaction=lambda: in_transaction)


def psycopg_connection(
    *, autocommit: bool = False, status: int = IDLE, pipeline_status: int = 0, is_async: bool = False
) -> SimpleNamespace:
    return SimpleNamespace(
        pgconn=SimpleNamespace(transaction_status=status, pipeline_status=pipeline_status),
        autocommit=autocommit,
        commit=commit_async if is_async else commit,
    )


def test_driver_is_recognized_by_the_attributes_of_its_connection() -> None:
    assert get_driver(asyncpg_connection()) == "asyncpg"
    assert get_driver(psycopg_connection()) == "psycopg"
    assert get_driver(psycopg_connection(is_async=True)) == "psycopg_async"


def test_session_has_no_driver_even_if_it_has_the_attributes_of_a_connection() -> None:
    assert get_driver(Session()) is None
    assert get_driver(SimpleNamespace(in_transaction=bool, is_in_transaction=bool)) is None


def test_type_check_accepts_values_without_an_open_transaction() -> None:
    scoped = scoped_session(sessionmaker())
    for value in (Session(), scoped, asyncpg_connection(in_transaction=False), psycopg_connection(autocommit=True)):
        assert check_transaction(value) is value
    assert not scoped.registry.has()


@pytest.mark.parametrize(
    "value",
    [
        pytest.param(None, id="none"),
        pytest.param(sessionmaker(), id="session factory"),
        pytest.param(SimpleNamespace(in_transaction=True, autocommit=False), id="sqlite3 connection"),
        pytest.param(SimpleNamespace(autocommit=False, commit=commit), id="psycopg2 connection"),
        pytest.param(SimpleNamespace(pgconn=object(), commit=commit), id="psycopg transaction"),
        pytest.param(SimpleNamespace(session_factory=Session, registry={}), id="not callable"),
        pytest.param(type("Database", (), {"session_factory": Session}), id="no registry"),
        pytest.param(type("Model", (), {"registry": {}}), id="no session factory"),
    ],
)
def test_other_values_are_rejected(value: object) -> None:
    with pytest.raises(InvalidOption, match=r"^connection must be a SQLAlchemy Session"):
        check_transaction(value, "connection")
    with pytest.raises(InvalidOption, match=r"^tx must be a SQLAlchemy Session"):
        resolve_transaction(value)


def test_session_or_transactional_connection_is_used_as_it_is() -> None:
    for value in (
        Session(),
        asyncpg_connection(),
        psycopg_connection(autocommit=False, status=IDLE),
        psycopg_connection(autocommit=True, status=IN_TRANSACTION),
    ):
        assert resolve_transaction(value) is value


def test_connection_that_would_commit_each_statement_is_rejected() -> None:
    for connection in (
        asyncpg_connection(in_transaction=False),
        psycopg_connection(autocommit=True),
        psycopg_connection(autocommit=True, is_async=True),
    ):
        with pytest.raises(InvalidOption, match="has no open transaction"):
            resolve_transaction(connection)


def test_connection_in_pipeline_mode_is_rejected() -> None:
    with pytest.raises(InvalidOption, match="pipeline mode"):
        resolve_transaction(psycopg_connection(status=IN_TRANSACTION, pipeline_status=1))


def test_scoped_session_resolves_to_the_session_of_the_calling_thread() -> None:
    scoped = scoped_session(sessionmaker())
    assert resolve_transaction(scoped) is scoped()


async def test_synchronous_scoped_session_needs_an_existing_session_on_an_event_loop() -> None:
    scoped = scoped_session(sessionmaker())
    with pytest.raises(InvalidOption, match="has no session on the event loop's thread"):
        resolve_transaction(scoped)
    assert not scoped.registry.has()

    session = scoped()
    assert resolve_transaction(scoped) is session


async def test_asynchronous_scoped_session_creates_its_session() -> None:
    scoped = async_scoped_session(async_sessionmaker(), scopefunc=lambda: "request")
    assert resolve_transaction(scoped) is scoped()
