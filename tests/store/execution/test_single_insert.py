"""The optimistic insert of a single run: its statement count, fallbacks, and failures."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, closing, suppress
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest
from sqlalchemy import create_engine, select, text
from sqlalchemy.engine import make_url
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession
from sqlalchemy.orm import Session

import actorjobs as aj
from actorjobs._model.run import Accepted, Envelope, new_traceparent
from actorjobs._store.backends.postgres.dialect import _NOTIFY_LOCK
from actorjobs._store.execution import dispatches
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.cipher import Cipher
from actorjobs._store.store import Store
from actorjobs.errors import InvalidOption, StoreUnavailable, TransactionRolledBack, ValueRejected
from tests.features.transactions.test_transaction_kinds import Begin, asyncpg_pool, psycopg_async
from tests.store.conformance.support import envelope, insert_runs
from tests.store.databases import Stores, create_database, drop_database
from tests.support.waiting import until


@aj.job("single:noop")
async def noop(n: int) -> None: ...


async def verify_engine(store: Store) -> None:
    """Dispatch once, because an engine's first dispatch takes the general path."""
    async with store.engine.connect() as connection:
        await store.dispatches.insert_all([envelope()], connection)
        await connection.rollback()


# --- Statement counts ------------------------------------------------------------------------------------------------


@asynccontextmanager
async def recording(url: str, *, round_trips: bool = False) -> AsyncGenerator[tuple[str, list[str]]]:
    """Yield the URL of a proxy for PostgreSQL, and the commands that the server completes.

    With `round_trips`, the word "ready" marks the end of each response.
    """
    target = make_url(url)
    commands: list[str] = []

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(65536):
                writer.write(data)

    async def record(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError, asyncio.IncompleteReadError):
            while True:
                header = await reader.readexactly(5)
                body = await reader.readexactly(int.from_bytes(header[1:]) - 4)
                if header[:1] == b"C":  # CommandComplete
                    commands.append(body.rstrip(b"\0").split()[0].decode())
                elif header[:1] == b"Z" and round_trips:  # ReadyForQuery
                    commands.append("ready")
                writer.write(header + body)

    async def serve(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        from_server, to_server = await asyncio.open_connection(target.host, target.port)
        await asyncio.gather(forward(from_client, to_server), record(from_server, to_client))

    async with await asyncio.start_server(serve, "127.0.0.1") as server:
        proxy = target.set(host="127.0.0.1", port=server.sockets[0].getsockname()[1], query={"sslmode": "disable"})
        yield proxy.render_as_string(hide_password=False), commands


@pytest.mark.parametrize("entry_point", ["plain", "async tx", "sync tx"])
async def test_dispatch_and_its_notification_are_one_statement(postgres_url: str, entry_point: str) -> None:
    async with recording(postgres_url) as (url, commands), aj.Runtime(store=url, jobs=[noop]).client() as runtime:
        engine = create_engine(make_url(url).set(drivername="postgresql+psycopg"))

        def dispatch_sync(options: dict[str, Any]) -> None:
            with Session(engine) as session, session.begin():
                noop.options(tx=session, **options).dispatch_sync(1)

        async def dispatch(**options: Any) -> list[str]:
            commands.clear()
            if entry_point == "plain":
                await noop.options(**options).dispatch(1)
            elif entry_point == "sync tx":
                await asyncio.to_thread(dispatch_sync, options)
            else:
                async with AsyncSession(runtime.store.engine) as session, session.begin():
                    await noop.options(tx=session, **options).dispatch(1)
            await asyncio.sleep(0)  # A commit in another thread is reported through the event loop.
            await until(lambda: all(task.get_name() != "actorjobs-notify" for task in asyncio.all_tasks()))
            return list(commands)

        def expected(insert: str) -> list[str]:
            return [insert] if entry_point == "plain" else ["BEGIN", insert, "COMMIT"]

        try:
            await dispatch()
            assert await dispatch() == expected("INSERT")
            assert await dispatch(expires_in=60, tags=["a"], tenant="acme") == expected("INSERT")
            # This insert is part of a query that sets and restores the lock timeout.
            assert await dispatch(idempotency_key="k") == expected("SELECT")
        finally:
            await asyncio.to_thread(engine.dispose)


@pytest.mark.parametrize("begin", [asyncpg_pool, psycopg_async])
async def test_dispatch_on_a_raw_connection_takes_three_round_trips(postgres_url: str, begin: Begin) -> None:
    async with (
        recording(postgres_url, round_trips=True) as (url, commands),
        aj.Runtime(store=postgres_url, jobs=[noop]).client(),
        begin(url) as tx,
    ):
        for number in range(8):  # By the last dispatch, each driver has prepared the statement.
            commands.clear()
            await noop.options(tx=tx).dispatch(number)
        assert commands == ["SAVEPOINT", "ready", "INSERT", "ready", "RELEASE", "ready"]


async def test_insert_on_a_raw_connection_is_planned_once(postgres_url: str) -> None:
    async with aj.Runtime(store=postgres_url, jobs=[noop]).client(), asyncpg_pool(postgres_url) as tx:
        for number in range(10):
            await noop.options(tx=tx).dispatch(number)
        # PostgreSQL always plans the first five executions.
        assert await tx.fetchval("SELECT generic_plans FROM pg_prepared_statements WHERE statement ~ '^INSERT'") == 5


@pytest.mark.parametrize("options", ["", "?prepared_statements=off"])
@pytest.mark.parametrize("is_contended", [False, True])
async def test_plain_dispatch_notifies_exactly_once(postgres_url: str, options: str, is_contended: bool) -> None:
    import asyncpg

    topics: list[str] = []
    listener = await asyncpg.connect(postgres_url)
    try:
        await listener.add_listener("actorjobs", lambda *arguments: topics.append(arguments[-1]))
        if is_contended:  # Another dispatch is committing with its notification.
            await listener.execute(f"SELECT pg_advisory_lock({_NOTIFY_LOCK}, 0)")
        async with aj.Runtime(store=postgres_url + options, jobs=[noop]).client() as runtime:
            due = noop.envelope(1)
            assert [(await runtime.dispatch(due)).existing for _ in range(2)] == [False, True]
            await noop.options(delay=60).dispatch(2)
        await listener.execute("NOTIFY actorjobs, 'end'")
        await until(lambda: "end" in topics)
    finally:
        await listener.close()
    assert [topic.split()[:3] for topic in topics] == [["default/default", "relay", "1"], ["end"]]


async def count_questions(connection: AsyncConnection) -> int:
    return int((await connection.execute(text("SHOW SESSION STATUS LIKE 'Questions'"))).one()[1])


async def test_dispatch_in_transaction_is_one_statement_on_mysql(stores: Stores, mariadb_url: str) -> None:
    store = await stores.open(mariadb_url)
    await verify_engine(store)
    async with store.engine.connect() as connection:
        before = await count_questions(connection)
        await store.dispatches.insert_all([envelope(delay=5)], connection)
        assert await count_questions(connection) - before == 2  # The count includes its own query.


# --- Stored values ---------------------------------------------------------------------------------------------------

FUTURE = datetime(2100, 1, 2, 3, 4, 5, 678901, tzinfo=timezone(timedelta(hours=5)))
OPTIONS: list[dict[str, Any]] = [
    {},
    {"delay": 0, "expires_in": 0, "timeout": 1, "retention": 0},
    {"delay": 1.25, "expires_in": 7.5},
    {"run_at": FUTURE},
    {"run_at": FUTURE, "delay": 3},
    {"run_at": datetime(2001, 1, 1, tzinfo=UTC)},
    {"run_at": datetime(2001, 1, 1, tzinfo=UTC), "delay": 3},
    {"idempotency_key": "k"},
    {"tenant": "acme", "partition_key": "5\x1fa", "priority": 0, "version": 3, "tags": ("a",), "meta": {"b": 1}},
    {"payload": {"text": "100% :id 'é' \\ \n 🙂"}, "constructor_args": {"a": None}, "traceparent": new_traceparent()},
]


async def read_row(store: Store, sent: Envelope) -> dict[str, Any]:
    """Read a run's row, with its computed timestamps relative to `inserted_at`."""
    context = store._context  # pyright: ignore[reportPrivateUsage]
    async with store.engine.connect() as connection:
        [stored] = await connection.run_sync(context.fetch_all, select(runs).where(runs.c.id == sent.id))
        assert ("$encrypted" in (await connection.execute(select(runs.c.payload))).scalar_one()) == bool(
            store.cipher.keys
        )
        await connection.execute(runs.delete())
        await connection.commit()
    row = dict(stored)
    assert row.pop("insert_seq") is not None
    inserted_at = row.pop("inserted_at")
    assert abs(inserted_at - await store.now()) < timedelta(minutes=10)
    relative = [name for name in ("available_at", "expires_at") if row[name] not in (None, FUTURE)]
    return row | {name: row[name] - inserted_at for name in relative}


@pytest.mark.parametrize("variant", ["default", "virtual clock", "encryption"])
async def test_row_equals_the_row_of_the_general_path(stores: Stores, any_url: str, variant: str) -> None:
    clock = aj.VirtualClock() if variant == "virtual clock" else None
    cipher = Cipher(aj.Keys(aj.Keys.generate())) if variant == "encryption" else None
    store = await stores.open(any_url, clock=clock, cipher=cipher)
    await verify_engine(store)
    for options in OPTIONS:
        sent = envelope(**options)
        await store.dispatches.insert([sent, sent])
        expected = await read_row(store, sent)
        await insert_runs(store, sent)
        assert await read_row(store, sent) == expected, options
        async with store.engine.begin() as connection:
            assert await store.dispatches.insert_all([sent], connection) == [Accepted(run_id=sent.id, existing=False)]
            assert await store.dispatches.insert_all([sent], connection) == [Accepted(run_id=sent.id, existing=True)]
        assert await read_row(store, sent) == expected, options


# --- The caller's session --------------------------------------------------------------------------------------------


async def test_table_in_another_schema_receives_no_run(stores: Stores, postgres_url: str) -> None:
    store = await stores.open(postgres_url)
    await verify_engine(store)
    async with store.engine.connect() as connection:
        await connection.execute(text("CREATE SCHEMA other"))
        await connection.execute(text("CREATE TABLE other.actorjobs_runs (LIKE actorjobs_runs INCLUDING ALL)"))
        await connection.execute(text("SET LOCAL search_path TO other"))
        for sent in (envelope(), envelope(idempotency_key="k")):
            with pytest.raises(InvalidOption, match="another database or schema"):
                await store.dispatches.insert_all([sent], connection)
        for schema in ("other", "public"):
            assert (await connection.execute(text(f"SELECT count(*) FROM {schema}.actorjobs_runs"))).scalar() == 0


async def test_session_in_another_database_is_rejected_on_mysql(stores: Stores, mariadb_url: str) -> None:
    store = await stores.open(mariadb_url)
    await verify_engine(store)
    async with store.engine.connect() as connection:
        other = await create_database(mariadb_url, is_migrated=False)
        try:
            await connection.execute(text(f"USE {make_url(other).database}"))
            with pytest.raises(InvalidOption, match="another database or schema"):
                await store.dispatches.insert_all([envelope()], connection)
        finally:
            await connection.invalidate()
            await drop_database(mariadb_url, other)


async def test_session_without_strict_mode_alters_no_value_on_mysql(stores: Stores, mariadb_url: str) -> None:
    store = await stores.open(mariadb_url)
    await verify_engine(store)
    async with store.engine.connect() as connection:
        await connection.execute(text("SET SESSION sql_mode = '', NAMES utf8mb3"))
        with pytest.raises((ValueRejected, aj.StoreUnavailable)):
            await store.dispatches.insert_all([envelope(payload="🙂")], connection)
        await connection.invalidate()


async def test_key_leaves_the_lock_timeout_unchanged(stores: Stores, postgres_url: str) -> None:
    store = await stores.open(postgres_url)
    await verify_engine(store)
    async with store.engine.connect() as connection:
        await connection.execute(text("SET lock_timeout = '66s'"))
        await connection.execute(text("SET LOCAL lock_timeout = '77s'"))
        for _ in ("new", "existing"):
            await store.dispatches.insert_all([envelope(idempotency_key="k")], connection)
            assert (await connection.execute(text("SHOW lock_timeout"))).scalar() == "77s"
        await connection.commit()
        assert (await connection.execute(text("SHOW lock_timeout"))).scalar() == "66s"


# --- Failures --------------------------------------------------------------------------------------------------------


async def test_wait_for_held_key_times_out_in_transaction(
    stores: Stores, postgres_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dispatches, "KEY_LOCK_TIMEOUT", 0.05)
    store = await stores.open(postgres_url)
    async with store.engine.connect() as holder, store.engine.connect() as waiter:
        await store.dispatches.insert_all([envelope(idempotency_key="k")], holder)
        with pytest.raises(StoreUnavailable):
            async with waiter.begin_nested():
                await store.dispatches.insert_all([envelope(idempotency_key="k")], waiter)
        [saved] = await store.dispatches.insert_all([envelope()], waiter)
        await waiter.commit()
        assert await store.runs.get(saved.run_id)
        with pytest.raises(StoreUnavailable):
            await store.dispatches.insert_all([envelope(idempotency_key="k")], waiter)
        with pytest.raises(TransactionRolledBack):
            await waiter.commit()


@pytest.mark.parametrize("size", [1, 2], ids=["fast path", "general path"])
async def test_commit_fails_after_an_error_that_aborted_the_transaction(
    stores: Stores, postgres_url: str, size: int
) -> None:
    store = await stores.open(postgres_url)
    await verify_engine(store)
    forbid = text("ALTER TABLE actorjobs_runs ADD CONSTRAINT forbidden CHECK (priority <> 9)")
    async with AsyncSession(store.engine) as session:
        await session.execute(forbid)
        with pytest.raises(ValueRejected):
            await store.dispatches.insert_all([envelope(priority=9) for _ in range(size)], session)
        with pytest.raises(TransactionRolledBack, match="Nothing was committed"):
            await session.commit()
        await session.rollback()

        [kept] = await store.dispatches.insert_all([envelope()], session)  # This verifies the engine again.
        savepoint = await session.begin_nested()
        await session.execute(forbid)
        with pytest.raises(ValueRejected):
            await store.dispatches.insert_all([envelope(priority=9) for _ in range(size)], session)
        await savepoint.rollback()
        await session.commit()
    assert await store.runs.get(kept.run_id)
