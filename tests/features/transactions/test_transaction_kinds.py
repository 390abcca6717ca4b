"""Every kind of `tx=`, in every method that takes one."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import Any

import asyncpg
import psycopg
import pytest
from psycopg.rows import dict_row
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker
from sqlalchemy.pool import NullPool

import actorjobs as aj
from actorjobs import events
from actorjobs._store.commit_hooks import after_transaction
from actorjobs.testing import InlineDispatcher, RecordingDispatcher
from tests.store.databases import create_database, drop_database
from tests.support.waiting import TIMEOUT_SECONDS, becomes

Begin = Callable[[str], AbstractAsyncContextManager[Any]]


class Rollback(Exception):
    pass


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)


class Ordered(aj.Event):
    order: int


@aj.listener(Ordered, name="kinds:listen")
async def listen(event: Ordered) -> None: ...


@aj.job("kinds:mail")
async def mail(order: int = 0) -> None: ...


@aj.job("kinds:approve", messages={"approved": bool})
async def approve(ctx: aj.DurableContext) -> None: ...


@asynccontextmanager
async def asyncpg_pool(url: str) -> AsyncGenerator[Any]:
    async def use_json(connection: Any) -> None:
        for name in ("json", "jsonb"):
            await connection.set_type_codec(name, schema="pg_catalog", encoder=json.dumps, decoder=json.loads)

    async with asyncpg.create_pool(url, min_size=1, init=use_json) as pool, pool.acquire() as tx, tx.transaction():
        yield tx


@asynccontextmanager
async def psycopg_async(url: str) -> AsyncGenerator[Any]:
    options: dict[str, Any] = {"autocommit": True, "row_factory": dict_row, "cursor_factory": psycopg.AsyncRawCursor}
    async with await psycopg.AsyncConnection.connect(url, **options) as tx, tx.transaction():
        yield tx


@asynccontextmanager
async def psycopg_sync(url: str) -> AsyncGenerator[Any]:
    with psycopg.connect(url, row_factory=dict_row) as tx:
        yield tx


@asynccontextmanager
async def scoped_async(url: str) -> AsyncGenerator[Any]:
    engine = create_async_engine(url.replace("://", "+asyncpg://"), poolclass=NullPool)
    tx = async_scoped_session(async_sessionmaker(engine), asyncio.current_task)
    try:
        yield tx
        await tx.commit()
    finally:
        await tx.remove()


@asynccontextmanager
async def scoped_sync(url: str) -> AsyncGenerator[Any]:
    tx = scoped_session(sessionmaker(create_engine(url.replace("://", "+psycopg://"), poolclass=NullPool)))
    with tx(), tx.begin():
        yield tx


DRIVERS = [asyncpg_pool, psycopg_async, psycopg_sync]
KINDS = [*DRIVERS, scoped_async, scoped_sync]


async def count_runs(runtime: aj.Runtime) -> int:
    return sum((await runtime.runs.counts()).states.values())


@pytest.mark.parametrize("begin", KINDS)
async def test_writes_follow_the_transaction(postgres_url: str, begin: Begin) -> None:
    async def in_own_task(envelope: aj.Envelope, call_next: aj.types.DispatchNext) -> aj.types.Accepted:
        return await asyncio.ensure_future(call_next(envelope))

    runtime = aj.Runtime(
        store=postgres_url,
        jobs=[mail, approve, listen],
        dispatch_middleware=[in_own_task],
        encryption=aj.Keys(aj.Keys.generate()),
    )

    async def write(tx: Any) -> aj.RunHandle[None]:
        first = await mail.options(tx=tx, idempotency_key="once").dispatch(1)
        assert (await mail.options(tx=tx, idempotency_key="once").dispatch(1)).id == first.id
        with pytest.raises(aj.IdempotencyConflict):
            await mail.options(tx=tx, idempotency_key="once").dispatch(2)
        await runtime.dispatch_many([mail.envelope(2), mail.envelope(3)], tx=tx)
        await aj.chain(mail.step(order=4), mail.step(order=5)).dispatch(tx=tx)
        await events.record(tx, Ordered(order=6))
        waiting = await approve.options(tx=tx).dispatch()
        with aj.acting_as("ann"):
            await runtime.runs.send(waiting.id, "approved", True, tx=tx)
        stored = await runtime.schedules.put(aj.Schedule("nightly", job=mail.envelope(7), every=60), tx=tx)
        assert stored.name == "nightly"
        await runtime.schedules.put(aj.Schedule("hourly", job=mail.envelope(8), every=60), tx=tx)
        await runtime.schedules.delete("hourly", tx=tx)
        await runtime.runs.cancel(first.id, tx=tx)
        assert (await runtime.runs.cancel_many(job=listen, tx=tx)).done == 1
        assert await snapshot() == (0, 0, [])
        return first

    async def snapshot() -> tuple[int, int, list[str]]:
        actions = sorted(entry.action for entry in await runtime.audit.list())
        return await count_runs(runtime), len(await runtime.schedules.list()), actions

    async with runtime.client():
        with suppress(Rollback):
            async with begin(postgres_url) as tx:
                await write(tx)
                raise Rollback
        assert await snapshot() == (0, 0, [])
        async with begin(postgres_url) as tx:
            first = await write(tx)
        assert await snapshot() == (7, 1, ["cancel", "cancel", "cancel finished", "delete", "put", "put", "send"])
        assert len(await runtime.runs.list(state="canceled")) == 2
        assert (await first.run()).payload == {"order": 1}


@pytest.mark.parametrize("begin", KINDS)
async def test_handlers_complete_and_record_steps(postgres_url: str, begin: Begin) -> None:
    @aj.job("kinds:pay")
    async def pay(ctx: aj.JobContext, commit: bool) -> str:
        async with begin(postgres_url) as tx:
            await ctx.complete_in(tx, "in the transaction")
            if not commit:
                raise aj.Fail("rolled back")
        return "returned"

    @aj.job("kinds:ship")
    async def ship(ctx: aj.DurableContext) -> str:
        async def book() -> str:
            async with begin(postgres_url) as tx:
                await ctx.record_step_in(tx, "booked")
            return "booked"

        return await ctx.step("book", book)

    async with aj.Runtime(store=postgres_url, jobs=[pay, ship]):
        assert await (await pay.dispatch(True)).result(TIMEOUT_SECONDS) == "in the transaction"
        with pytest.raises(aj.RunFailed, match="rolled back"):
            await (await pay.dispatch(False)).result(TIMEOUT_SECONDS)
        assert await (await ship.dispatch()).result(TIMEOUT_SECONDS) == "booked"


@pytest.mark.parametrize("begin", DRIVERS)
async def test_connection_to_another_database_is_rejected(
    postgres_server: str, postgres_url: str, sqlite_url: str, begin: Begin
) -> None:
    other_url = await create_database(postgres_server)
    try:
        async with aj.Runtime(store=postgres_url, jobs=[mail]).client():
            async with begin(postgres_url) as tx:  # With a session, this would enable the fast path.
                await mail.options(tx=tx).dispatch()
            async with begin(other_url) as tx:
                with pytest.raises(aj.InvalidOption, match="another database"):
                    await mail.options(tx=tx).dispatch()
        async with aj.Runtime(store=other_url).client() as other:
            assert await count_runs(other) == 0
    finally:
        await drop_database(postgres_server, other_url)
    async with aj.Runtime(store=sqlite_url, jobs=[mail]).client(), begin(postgres_url) as tx:
        with pytest.raises(aj.InvalidOption, match="got a transaction on a PostgreSQL server"):
            await mail.options(tx=tx).dispatch()


async def test_connection_without_a_transaction_is_rejected(postgres_url: str) -> None:
    async with (
        aj.Runtime(store=postgres_url, jobs=[mail]).client() as runtime,
        asyncpg.create_pool(postgres_url, min_size=1) as pool,
        pool.acquire() as first,
        await psycopg.AsyncConnection.connect(postgres_url, autocommit=True) as second,
    ):
        for tx in (first, second):
            with pytest.raises(aj.InvalidOption, match="no open transaction"):
                await mail.options(tx=tx).dispatch()
        with pytest.raises(aj.InvalidOption, match="tx must be"):
            await mail.options(tx=pool).dispatch()
        async with second.pipeline(), second.transaction():
            with pytest.raises(aj.InvalidOption, match="pipeline mode"):
                await mail.options(tx=second).dispatch()
        assert await count_runs(runtime) == 0


async def execute(tx: Any, sql: str) -> None:
    result = tx.execute(sql)
    if asyncio.iscoroutine(result):
        await result


@pytest.mark.parametrize("begin", DRIVERS)
async def test_database_error_leaves_the_transaction_usable(postgres_url: str, begin: Begin) -> None:
    async with aj.Runtime(store=postgres_url, jobs=[mail]).client() as runtime:
        async with begin(postgres_url) as tx:
            await mail.options(tx=tx).dispatch(1)
            await execute(tx, "SET LOCAL transaction_read_only = on")
            with pytest.raises(aj.StoreUnavailable, match="read-only"):
                await mail.options(tx=tx).dispatch(2)
        assert await count_runs(runtime) == 1


@pytest.mark.parametrize("begin", [asyncpg_pool, psycopg_async])
async def test_canceled_dispatch_leaves_the_transaction_usable(postgres_url: str, begin: Begin) -> None:
    async with aj.Runtime(store=postgres_url, jobs=[mail]).client() as runtime:

        async def is_blocked() -> bool:
            async with runtime.store.engine.connect() as connection:
                sql = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
                return bool(await connection.scalar(text(sql)))

        envelope = mail.envelope(2)
        async with begin(postgres_url) as holder, begin(postgres_url) as tx:
            await runtime.dispatch(envelope, tx=holder)
            await mail.options(tx=tx).dispatch(1)
            blocked = asyncio.create_task(runtime.dispatch(envelope, tx=tx))
            await becomes(is_blocked)
            with pytest.raises(aj.InvalidOption, match="in use"):
                await mail.options(tx=tx).dispatch(3)
            blocked.cancel()
            with pytest.raises(asyncio.CancelledError):
                await blocked
        assert await count_runs(runtime) == 2


async def test_error_leaves_a_transaction_usable_that_prepares_everything(postgres_url: str) -> None:
    async with (
        aj.Runtime(store=postgres_url, jobs=[mail]).client() as runtime,
        await psycopg.AsyncConnection.connect(postgres_url, prepare_threshold=0) as tx,
    ):
        await mail.options(tx=tx, idempotency_key="once").dispatch(1)
        with pytest.raises(aj.IdempotencyConflict):
            await mail.options(tx=tx, idempotency_key="once").dispatch(2)
        await tx.commit()
        assert await count_runs(runtime) == 1


@pytest.mark.parametrize("command", ["SAVEPOINT", "RELEASE"])
async def test_cancellation_does_not_interrupt_the_savepoint(postgres_url: str, command: str) -> None:
    """A canceled command would abort the transaction, whose commit would then save nothing."""
    is_sent = asyncio.Event()

    class SlowConnection(psycopg.AsyncConnection[Any]):
        async def execute(self, query: Any, *arguments: Any, **options: Any) -> Any:
            if is_armed and query.startswith(command):
                is_sent.set()
                query = f"SELECT pg_advisory_xact_lock(1); {query}"
            return await super().execute(query, *arguments, **options)

    is_armed = False
    async with (
        aj.Runtime(store=postgres_url, jobs=[mail]).client() as runtime,
        await SlowConnection.connect(postgres_url) as tx,
    ):
        kept = await mail.options(tx=tx).dispatch(1)
        is_armed = True
        async with asyncpg_pool(postgres_url) as holder:
            await holder.execute("SELECT pg_advisory_xact_lock(1)")
            dispatch = asyncio.create_task(mail.options(tx=tx).dispatch(2))
            await is_sent.wait()
            await becomes(lambda: holder.fetchval("SELECT count(*) FROM pg_locks WHERE objid = 1 AND NOT granted"))
            dispatch.cancel()
            await asyncio.wait({dispatch}, timeout=0.2)  # This gives a cancellation time to reach the server.
        with pytest.raises(asyncio.CancelledError):
            await dispatch
        await tx.commit()
        assert await runtime.runs.get(kept.id)


async def test_serialization_failure_says_to_retry_the_transaction(postgres_url: str) -> None:
    async with aj.Runtime(store=postgres_url, jobs=[mail]).client(), asyncpg_pool(postgres_url) as tx:
        await tx.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        await mail.options(idempotency_key="once").dispatch(1)
        with pytest.raises(aj.StoreUnavailable, match=r"still open.*retry the transaction"):
            await mail.options(tx=tx, idempotency_key="once").dispatch(1)
        assert await tx.fetchval("SELECT 1") == 1


def test_synchronous_code_uses_psycopg(postgres_url: str) -> None:
    with aj.Runtime(store=postgres_url, jobs=[approve]).client_sync() as runtime, psycopg.connect(postgres_url) as tx:
        for end in (tx.rollback, tx.commit):
            run = approve.options(tx=tx).dispatch_sync()
            runtime.runs.send_sync(run.id, "approved", True, tx=tx)
            end()
        assert runtime.run_sync(lambda: count_runs(runtime)) == 1


@pytest.mark.long
async def test_sqlmodel_sessions(sqlite_url: str) -> None:
    import sqlmodel
    from sqlmodel.ext.asyncio.session import AsyncSession as ModelSession

    async with aj.Runtime(store=sqlite_url, jobs=[mail]).client() as runtime:
        async with ModelSession(runtime.store.engine) as session:
            await mail.options(tx=session).dispatch()
            await session.commit()
        with sqlmodel.Session(create_engine(sqlite_url, poolclass=NullPool)) as uncommitted:
            await asyncio.to_thread(mail.options(tx=uncommitted).dispatch_sync)
        assert await count_runs(runtime) == 1


async def test_async_session_without_a_default_engine_is_rejected(sqlite_url: str) -> None:
    async with aj.Runtime(jobs=[mail], store=sqlite_url).client() as runtime:
        async with AsyncSession(binds={Order: runtime.store.engine}) as session:
            with pytest.raises(aj.InvalidOption, match=r"session\.connection"):
                await mail.options(tx=session).dispatch(1)
            await mail.options(tx=await session.connection({"mapper": Order})).dispatch(2)
            await session.commit()
        assert [run.payload for run in await runtime.runs.list()] == [{"order": 2}]


def test_session_without_a_default_engine_is_rejected(sqlite_url: str) -> None:
    engine = create_engine(sqlite_url, poolclass=NullPool)
    with aj.Runtime(jobs=[mail], store=sqlite_url).client_sync(), Session(binds={Order: engine}) as session:
        with pytest.raises(aj.InvalidOption, match=r"session\.connection"):
            mail.options(tx=session).dispatch_sync(1)
        mail.options(tx=session.connection({"mapper": Order})).dispatch_sync(2)
        assert session.connection({"mapper": Order}).scalar(text("SELECT count(*) FROM actorjobs_runs")) == 1


def test_scoped_session_is_resolved_at_dispatch_in_the_calling_thread(sqlite_url: str) -> None:
    session = scoped_session(sessionmaker(create_engine(sqlite_url, poolclass=NullPool)))
    preset = mail.options(tx=session)
    with aj.Runtime(store=sqlite_url, jobs=[mail]).client_sync() as runtime:
        for end in (session.commit, session.rollback, session.commit):
            preset.dispatch_sync()
            end()
            session.remove()
        with pytest.raises(aj.InvalidOption, match="no session on the event loop's thread"):
            runtime.run_sync(lambda: runtime.dispatch_many([mail.envelope()], tx=session))
        assert runtime.run_sync(lambda: count_runs(runtime)) == 2


@pytest.mark.parametrize("make", [RecordingDispatcher, lambda: InlineDispatcher(jobs=[mail])])
def test_testing_dispatchers_follow_a_scoped_session(make: Callable[[], Any]) -> None:
    session = scoped_session(sessionmaker())
    dispatcher = make()
    for end, is_kept in ((session.rollback, False), (session.commit, True)):
        envelope = mail.envelope()
        dispatcher._submit_sync(envelope, tx=session)
        end()
        assert dispatcher._submit_sync(envelope.model_copy()).existing is is_kept
    with pytest.raises(aj.InvalidOption, match="tx must be"):
        dispatcher._submit_sync(mail.envelope(), tx=sessionmaker())


async def test_schedule_follows_the_transaction(every_url: str) -> None:
    async with aj.Runtime(store=every_url, jobs=[mail]).client() as runtime:
        async with AsyncSession(runtime.store.engine) as session:
            for name, end in (("discarded", session.rollback), ("kept", session.commit)):
                await runtime.schedules.put(aj.Schedule(name, job=mail.envelope(), every=60), tx=session)
                await end()
            with aj.tenant("other"), pytest.raises(aj.InvalidOption, match="another tenant"):
                await runtime.schedules.put(aj.Schedule("kept", job=mail.envelope(), every=60), tx=session)
            await runtime.schedules.put(aj.Schedule("kept", job=mail.envelope(9), every=60), tx=session)
            await session.commit()
        assert [(found.name, found.payload) for found in await runtime.schedules.list()] == [("kept", {"order": 9})]


def test_commit_does_not_compare_its_callbacks() -> None:
    """Comparing them would take quadratic time."""
    calls: list[bool] = []

    class Callback:
        def __call__(self, committed: bool) -> None:
            calls.append(committed)

        def __eq__(self, other: object) -> bool:
            raise AssertionError("The callbacks were compared.")

    with Session() as session:
        after_transaction(session, Callback())
        after_transaction(session, Callback())
        session.commit()
    assert calls == [True, True]
