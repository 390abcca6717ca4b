"""Steps and checkpoints are checked against the transactions that they have used."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from weakref import ref

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

import actorjobs as aj
from actorjobs.errors import NotDurable
from actorjobs.testing import InlineDispatcher
from tests.conftest import MakeRuntime
from tests.features.durable.effects import ONCE, current_runtime, define, do, note, run_to_completion
from tests.support.waiting import TIMEOUT_SECONDS

pytestmark = pytest.mark.usefixtures("handler_does_io")

READ = text("SELECT count(*) FROM invoices")
WRITE = text("INSERT INTO invoices VALUES (1)")
LEFT_OPEN = "open at the end of step 'use'.*async with db.begin"


class Model(DeclarativeBase):
    pass


class Invoice(Model):
    __tablename__ = "invoices"
    id: Mapped[int] = mapped_column(primary_key=True)


@pytest.fixture
async def engine(tmp_path: Path) -> AsyncIterator[AsyncEngine]:
    engine = create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/app.db")
    async with engine.begin() as db:
        await db.execute(text("CREATE TABLE invoices (id INTEGER)"))
    yield engine
    await engine.dispose()


@pytest.fixture
async def db(engine: AsyncEngine) -> AsyncIterator[AsyncConnection]:
    """A connection that was opened before the run."""
    async with engine.connect() as db:
        yield db


async def write(db: AsyncConnection | AsyncSession) -> None:
    async with db.begin():
        await db.execute(WRITE)


async def call_step(function: Callable[[], object]) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("use", function)

    job = define(handler, retry=ONCE)
    with InlineDispatcher(jobs=[job]):
        await job.dispatch()


@pytest.mark.parametrize("how", ["read", "write", "task", "session"])
async def test_step_cannot_leave_a_transaction_open_on_an_earlier_connection(db: AsyncConnection, how: str) -> None:
    session = AsyncSession(db)
    await session.begin()

    async def use() -> None:
        if how == "session":
            session.add(Invoice(id=1))
        elif how == "task":
            await asyncio.gather(db.execute(WRITE))
        else:
            await db.execute(READ if how == "read" else WRITE)

    with pytest.raises(NotDurable, match=LEFT_OPEN):
        await call_step(use)


async def test_def_step_cannot_leave_a_transaction_open(engine: AsyncEngine) -> None:
    sync_engine = create_engine(engine.url.set(drivername="sqlite"))
    with sync_engine.connect() as db, pytest.raises(NotDurable, match=LEFT_OPEN):
        await call_step(lambda: db.scalar(READ))
    sync_engine.dispose()


async def write_through_driver(db: AsyncConnection) -> None:
    driver = (await db.get_raw_connection()).driver_connection
    assert driver is not None
    await driver.execute(WRITE.text)


async def test_step_cannot_leave_a_transaction_without_statements_open(db: AsyncConnection) -> None:
    async def use() -> None:
        await db.begin()
        await write_through_driver(db)

    with pytest.raises(NotDurable, match=LEFT_OPEN):
        await call_step(use)


async def test_transaction_without_statements_cannot_span_a_step(engine: AsyncEngine) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async with engine.begin() as db:
            await ctx.step("use", write_through_driver, db)

    job = define(handler, retry=ONCE)
    with InlineDispatcher(jobs=[job]), pytest.raises(NotDurable, match="open across 'use'"):
        await job.dispatch()


async def test_transaction_of_a_running_task_is_ignored(db: AsyncConnection) -> None:
    has_written = asyncio.Event()
    may_commit = asyncio.Event()

    async def flush() -> None:
        async with db.begin():
            await db.execute(WRITE)
            has_written.set()
            await may_commit.wait()

    async def use() -> None:
        await write(db)
        tasks.create_task(flush())
        await has_written.wait()

    async with asyncio.TaskGroup() as tasks:
        await call_step(use)
        may_commit.set()


async def test_session_can_join_the_transaction_of_a_test_fixture(db: AsyncConnection) -> None:
    async def use() -> None:
        async with AsyncSession(db, join_transaction_mode="create_savepoint") as session:
            await write(session)

    async with db.begin():
        await call_step(use)


async def test_abandoned_connection_is_not_kept_alive(tmp_path: Path) -> None:
    engine = create_engine(f"sqlite:///{tmp_path}/app.db")

    def use() -> None:
        db = engine.connect()
        db.execute(text("SELECT 1"))
        reference = ref(db)
        del db
        gc.collect()
        assert reference() is None

    await call_step(use)
    engine.dispose()


@pytest.mark.slow
@pytest.mark.parametrize("is_joined", [False, True])
async def test_next_run_does_not_inherit_a_refused_transaction(
    make_runtime: MakeRuntime, engine: AsyncEngine, is_joined: bool
) -> None:
    class Clerk(aj.Actor):
        async def on_start(self) -> None:
            self.db = await engine.connect()

        async def on_stop(self) -> None:
            await self.db.close()

    async def forget_commit(db: AsyncConnection) -> None:
        await db.begin()
        await (write(AsyncSession(db)) if is_joined else db.execute(WRITE))

    async def handler(ctx: aj.DurableContext, commits: bool) -> None:
        for name in ("use", "use again"):
            await ctx.step(name, write if commits else forget_commit, ctx.actor(Clerk).db)

    job = define(handler, retry=ONCE)
    async with make_runtime(job, queues={"default": aj.Queue(1, actor=Clerk)}):
        with pytest.raises(aj.RunFailed, match=LEFT_OPEN):
            await (await job.dispatch(False)).result(timeout=TIMEOUT_SECONDS)
        for _ in range(2):
            await (await job.dispatch(True)).result(timeout=TIMEOUT_SECONDS)
    async with engine.connect() as db:
        assert await db.scalar(READ) == 4


@pytest.mark.parametrize(
    ("sequel", "rows", "state"),
    [
        ("next step", [2], "succeeded"),
        pytest.param("next run", [2], "dead_lettered", marks=pytest.mark.slow),
        pytest.param("retry", [1], "succeeded", marks=pytest.mark.slow),
        pytest.param("other branch", [1, 2], "succeeded", marks=pytest.mark.slow),
    ],
)
async def test_write_of_a_failed_try_is_never_committed(
    make_runtime: MakeRuntime, engine: AsyncEngine, sequel: str, rows: list[int], state: str
) -> None:
    class Clerk(aj.Actor):
        restart_on_cancel = False

        async def on_start(self) -> None:
            self.db = await engine.connect()

        async def on_stop(self) -> None:
            await self.db.close()

    has_failed = asyncio.Event()
    lock = asyncio.Lock()

    async def insert(db: AsyncConnection, number: int) -> None:
        async with lock:
            await db.execute(text(f"INSERT INTO invoices VALUES ({number})"))
            if not has_failed.is_set():
                has_failed.set()
                raise aj.Fail("Declined.") if sequel.startswith("next") else ConnectionError
            await db.commit()

    async def handler(ctx: aj.DurableContext, number: int) -> None:
        db = ctx.actor(Clerk).db

        async def insert_later() -> None:
            await ctx.step("wait", has_failed.wait)
            await ctx.step("second", insert, db, 2)

        if sequel == "next step":
            with suppress(aj.StepFailed):
                await ctx.step("first", insert, db, number)
            await ctx.step("second", insert, db, 2)
        elif sequel == "other branch":
            await ctx.gather(ctx.step("first", insert, db, number), insert_later())
        else:
            await ctx.step("first", insert, db, number)

    job = define(handler, retry=aj.Retry(2, aj.Fixed(0)))
    async with make_runtime(job, queues={"default": aj.Queue(1, actor=Clerk)}) as runtime:
        run = await runtime.runs.wait((await job.dispatch(1)).id, TIMEOUT_SECONDS)
        if sequel == "next run":
            await (await job.dispatch(2)).result(timeout=TIMEOUT_SECONDS)
    assert run.state == state
    assert "NotDurable" not in [error.name for error in run.errors]
    async with engine.connect() as db:
        assert sorted(await db.scalars(text("SELECT id FROM invoices"))) == rows


@pytest.mark.slow
async def test_transaction_of_another_run_is_ignored(make_runtime: MakeRuntime, db: AsyncConnection) -> None:
    has_written = asyncio.Event()
    may_commit = asyncio.Event()

    @aj.job("durable:other")
    async def other() -> None:
        async with db.begin():
            await db.execute(WRITE)
            has_written.set()
            await may_commit.wait()

    async def handler(ctx: aj.DurableContext) -> None:
        async def use() -> None:
            await write(db)
            await other.dispatch()
            await has_written.wait()
            await ctx.checkpoint(page=1)

        try:
            await ctx.step("use", use)
            await ctx.step("next", do, "next")
        finally:
            may_commit.set()

    job = define(handler, retry=ONCE)
    async with make_runtime(job, other):
        await (await job.dispatch()).result(timeout=TIMEOUT_SECONDS)


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", ["engine", "connection", "session"])
async def test_autocommit_has_no_transaction(every_url: str, kind: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        url = current_runtime().store.engine.url
        if kind == "connection":
            engine = create_async_engine(url).execution_options(isolation_level="AUTOCOMMIT")
        else:
            engine = create_async_engine(url, isolation_level="AUTOCOMMIT")
        try:
            async with AsyncSession(engine) if kind == "session" else engine.connect() as db:

                async def execute(statement: str) -> None:
                    await db.execute(text(statement))

                await ctx.step("read", execute, "SELECT 1")
                await ctx.step("write", execute, "DELETE FROM actorjobs_batches")
        finally:
            await engine.dispose()

    assert (await run_to_completion(every_url, handler)).states == {"read": "done", "write": "done"}


@pytest.mark.slow
@pytest.mark.parametrize("action", ["dispatch", "record_step_in"])
async def test_store_operation_uses_the_callers_transaction(every_url: str, action: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        def act(db: AsyncConnection) -> Awaitable[object]:
            return note.options(tx=db).dispatch("mail") if action == "dispatch" else ctx.record_step_in(db, None)

        async def use(db: AsyncConnection) -> None:
            await act(db)

        async def commit(db: AsyncConnection) -> None:
            async with db.begin():
                await act(db)

        async with current_runtime().store.engine.connect() as db:
            await ctx.gather(ctx.step("commit", commit, db))
            await ctx.step("commit again", commit, db)
            await ctx.step("use", use, db)

    finished = await run_to_completion(every_url, handler, note)
    assert finished.states == {"commit": "done", "commit again": "done"}
    assert "open at the end of step 'use'" in finished.error.message
