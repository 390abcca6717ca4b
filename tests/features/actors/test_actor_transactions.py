"""The transactions that a failed attempt leaves on the connections of its actor."""

from __future__ import annotations

import asyncio
import inspect
import sqlite3
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from pkgutil import resolve_name
from types import ModuleType, SimpleNamespace
from typing import Any

import aiosqlite
import pytest
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool
from starlette.datastructures import State

import actorjobs as aj
from actorjobs._engine import rollback
from actorjobs._jobs.handler.actor_connections import exempt_global_connections, find_open_connections
from tests.features.actors import ledger_jobs as jobs
from tests.features.actors.ledger_jobs import Clerk, Transfer, insert
from tests.support.waiting import TIMEOUT_SECONDS, until

ISOLATIONS = [None, pytest.param("process", marks=pytest.mark.slow)]

Connect = Callable[[], Any]


@pytest.fixture
def ledger(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = tmp_path / "ledger.db"
    monkeypatch.setenv("LEDGER", str(path))
    with closing(sqlite3.connect(path)) as db:
        db.execute("CREATE TABLE ledger (cents INTEGER)")
    return path


def read(ledger: Path) -> list[int]:
    with closing(sqlite3.connect(ledger)) as db:
        return [cents for (cents,) in db.execute("SELECT cents FROM ledger")]


async def perform(url: str, queue: aj.Queue, job: Any, *payloads: Any) -> dict[str, int]:
    """Perform one attempt for each payload, each for another tenant, and return the restarts."""
    async with aj.Runtime(store=url, jobs=[job], queues={"default": queue}) as runtime:
        assert runtime._session.worker is not None
        [pool] = runtime._session.worker.pools
        for number, payload in enumerate(payloads, 1):
            target: Any = job() if inspect.isclass(job) else job
            await target.options(tenant=f"tenant-{number}").dispatch(payload)
            await until(lambda number=number: pool.load.settled == number)
        assert pool.actor_status is not None
        return dict(pool.actor_status.restarts)


class TestOutcomes:
    @pytest.mark.slow_variants
    @pytest.mark.parametrize("isolation", ISOLATIONS)
    @pytest.mark.parametrize("job", [jobs.plain, jobs.durable, jobs.chunk], ids=["plain", "durable", "chunk"])
    async def test_only_a_failure_inside_a_transaction_replaces_the_actor(
        self, sqlite_url: str, ledger: Path, job: Any, isolation: Any
    ) -> None:
        transfers = [Transfer(cents=9, ending="early error"), Transfer(cents=5, ending="error"), Transfer(cents=1)]
        restarts = await perform(sqlite_url, aj.Queue(1, actor=Clerk, isolation=isolation), job, *transfers)
        assert (read(ledger), restarts) == ([-1, 1], {"interrupted": 1})

    @pytest.mark.slow_variants
    @pytest.mark.parametrize("ending", ["snooze", "retry later", "cancel", "fail"])
    async def test_control_flow_errors_are_rolled_back(self, sqlite_url: str, ledger: Path, ending: str) -> None:
        await perform(sqlite_url, aj.Queue(1, actor=Clerk), jobs.plain, Transfer(cents=5, ending=ending))
        assert read(ledger) == []

    @pytest.mark.parametrize(("job", "ending"), [(jobs.plain, "return"), (jobs.sleeper, "return")])
    async def test_finished_work_is_not_rolled_back(self, sqlite_url: str, ledger: Path, job: Any, ending: str) -> None:
        restarts = await perform(sqlite_url, aj.Queue(1, actor=Clerk), job, Transfer(cents=5, ending=ending))
        assert (read(ledger), restarts) == ([-5, 5], {})

    async def test_timeout_is_rolled_back_even_without_restart_on_cancel(self, sqlite_url: str, ledger: Path) -> None:
        class Tolerant(Clerk):
            restart_on_cancel = False

            async def on_start(self) -> None:
                super().on_start()

            async def on_stop(self) -> None:
                super().on_stop()

        @aj.job("ledger:hang", retries=0, timeout=0.01)
        async def hang(ctx: aj.JobContext, cents: int) -> None:
            ctx.actor(Clerk).db.execute(insert(cents))
            await asyncio.Event().wait()

        await perform(sqlite_url, aj.Queue(1, actor=Tolerant), hang, 5)
        assert read(ledger) == []

    async def test_failed_step_replaces_the_actor_even_if_its_handler_continues(
        self, sqlite_url: str, ledger: Path
    ) -> None:
        class Teller(Clerk):
            def on_stop(self) -> None:
                self.db.close()

        @aj.job("ledger:caught", retries=0)
        def caught(ctx: aj.DurableContext, cents: int) -> None:
            def write() -> None:
                db = ctx.actor(Teller).db
                db.execute(insert(cents))
                if cents == 5:
                    raise ValueError
                db.commit()

            with suppress(aj.StepFailed):
                ctx.step_sync("write", write)

        await perform(sqlite_url, aj.Queue(1, actor=Teller), caught, 5, 1)
        assert read(ledger) == [1]

    async def test_failure_spares_another_runs_transaction_on_a_shared_connection(
        self, sqlite_url: str, ledger: Path
    ) -> None:
        class Sharer(aj.Actor):
            async def on_start(self) -> None:
                self.db = db

        @aj.job("ledger:shared", retries=0)
        async def write(cents: int) -> None:
            if not cents:
                raise ValueError
            db.execute(insert(cents))
            await runtime.runs.wait((await write.dispatch(0)).id)
            db.commit()

        runtime = aj.Runtime(store=sqlite_url, jobs=[write], queues={"default": aj.Queue(2, actor=Sharer)})
        with closing(sqlite3.connect(ledger)) as db:
            async with runtime:
                await (await write.dispatch(5)).result()
        assert read(ledger) == [5]


class TestChecks:
    @pytest.mark.slow_variants
    @pytest.mark.parametrize("isolation", ISOLATIONS)
    @pytest.mark.parametrize(
        ("actor", "job"), [(jobs.CheckedClerk, jobs.plain), (jobs.AsyncClerk, jobs.Deposit)], ids=["def", "async"]
    )
    async def test_transaction_of_a_check_keeps_the_actor(
        self, sqlite_url: str, ledger: Path, actor: Any, job: Any, isolation: Any
    ) -> None:
        early = Transfer(cents=9, ending="early error")
        transfers = [early, early, Transfer(cents=5, ending="snooze"), Transfer(cents=1), early]
        restarts = await perform(sqlite_url, aj.Queue(1, actor=actor, isolation=isolation), job, *transfers)
        assert (read(ledger), restarts) == ([-1, 1], {"interrupted": 1})

    async def test_check_keeps_an_earlier_transaction(self, sqlite_url: str, ledger: Path) -> None:
        transfers = [Transfer(cents=5, ending="return"), Transfer(cents=1)]
        await perform(sqlite_url, aj.Queue(1, actor=jobs.CheckedClerk), jobs.plain, *transfers)
        assert read(ledger) == [-5, 5, -1, 1]

    async def test_check_keeps_what_it_has_set(self, sqlite_url: str, ledger: Path) -> None:
        class Marker(Clerk):
            def is_alive(self) -> bool:
                self.db.execute(insert(7))
                return True

        await perform(sqlite_url, aj.Queue(1, actor=Marker), jobs.plain, *[Transfer(cents=5, ending="error")] * 2)
        assert set(read(ledger)) == {7}

    async def test_check_spares_a_shared_connection(
        self, sqlite_url: str, ledger: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        class Sharer(aj.Actor):
            async def on_start(self) -> None:
                self.db = db

            async def is_alive(self) -> bool:
                db.execute(insert(5))  # A request writes during the check.
                return True

        @aj.job("ledger:commit")
        async def commit(cents: int) -> None:
            db.commit()

        with closing(sqlite3.connect(ledger)) as db:
            monkeypatch.setattr(jobs, "db", db, raising=False)
            Sharer.__module__ = jobs.__name__
            await perform(sqlite_url, aj.Queue(1, actor=Sharer), commit, 0)
        assert read(ledger) == [5]


class TestSteps:
    @pytest.mark.slow_variants
    @pytest.mark.parametrize("isolation", ISOLATIONS)
    @pytest.mark.parametrize(
        ("actor", "job"), [(Clerk, jobs.durable), (jobs.Cashier, jobs.async_durable)], ids=["def", "async"]
    )
    async def test_step_cannot_leave_its_writes_uncommitted(
        self, sqlite_url: str, ledger: Path, actor: Any, job: Any, isolation: Any
    ) -> None:
        queues = {"default": aj.Queue(1, actor=actor, isolation=isolation)}
        async with aj.Runtime(store=sqlite_url, jobs=[job], queues=queues) as runtime:
            run = await job.dispatch(Transfer(cents=5, ending="return"))
            with pytest.raises(aj.RunFailed, match="open at the end of step 'book'"):
                await run.result(timeout=TIMEOUT_SECONDS)
            assert "done" not in [step.state for step in await runtime.runs.steps(run.id)]
            await (await job.dispatch(Transfer(cents=1))).result(timeout=TIMEOUT_SECONDS)
        assert read(ledger) == [-1, 1]

    async def succeed(self, url: str, handler: Any) -> None:
        job = aj.job("ledger:steps", retries=0)(handler)
        async with aj.Runtime(store=url, jobs=[job], queues={"default": aj.Queue(1, actor=jobs.Cashier)}):
            await (await job.dispatch()).result(timeout=TIMEOUT_SECONDS)

    async def test_steps_can_read_and_commit_inside_a_transaction(self, sqlite_url: str, ledger: Path) -> None:
        async def handler(ctx: aj.DurableContext) -> None:
            async def run(*statements: str) -> None:
                for statement in statements:
                    await ctx.actor(jobs.Cashier).db.execute_fetchall(statement)

            await ctx.step("commit", run, insert(1), "COMMIT")
            await ctx.step("read", run, "BEGIN", "SELECT * FROM ledger")
            await ctx.step("commit like autocommit=False", run, insert(2), "COMMIT", "BEGIN")
            await ctx.step("read again", run, "SELECT * FROM ledger")

        await self.succeed(sqlite_url, handler)
        assert read(ledger) == [1, 2]

    async def test_step_can_end_while_another_branch_is_writing(self, sqlite_url: str, ledger: Path) -> None:
        is_reading = asyncio.Event()
        has_written = asyncio.Event()
        has_read = asyncio.Event()

        async def handler(ctx: aj.DurableContext) -> None:
            db = ctx.actor(jobs.Cashier).db

            async def wait() -> None:
                is_reading.set()
                await has_written.wait()

            async def read_first() -> None:
                await ctx.step("read", wait)
                has_read.set()

            async def write() -> None:
                await is_reading.wait()
                await db.execute(insert(1))
                has_written.set()
                await has_read.wait()
                await db.commit()

            await ctx.gather(read_first(), ctx.step("write", write))

        await self.succeed(sqlite_url, handler)
        assert read(ledger) == [1]


async def resolve(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


async def execute(db: Any, statement: str) -> None:
    if type(db).__module__.startswith("sqlalchemy"):
        await resolve(db.execute(text(statement)))
    elif hasattr(db, "execute"):
        await resolve(db.execute(statement))
    else:
        cursor = db.cursor()
        await resolve((await cursor if inspect.isawaitable(cursor) else cursor).execute(statement))


async def check_library(store_url: str, connect: Connect, count_rows: Callable[[], Awaitable[int]]) -> None:
    """Check that a check's transaction keeps the actor, and that a handler's transaction is undone."""

    class Keeper(aj.Actor):
        async def on_start(self) -> None:
            self.db = await resolve(connect())

        async def is_alive(self) -> bool:
            await execute(self.db, "SELECT 1")
            return True

        async def on_stop(self) -> None:
            await (resolve(self.db.commit()) if hasattr(self.db, "commit") else self.db.execute("COMMIT"))
            await resolve(getattr(self.db, "ensure_closed", self.db.close)())

    @aj.job("ledger:write", retries=0)
    async def write(ctx: aj.JobContext, cents: int) -> None:
        db = ctx.actor(Keeper).db
        if cents:
            if not hasattr(db, "commit"):
                await db.execute("BEGIN")
            await execute(db, insert(cents))
            written.append(cents)
        raise ValueError

    written: list[int] = []
    restarts = await perform(store_url, aj.Queue(1, actor=Keeper), write, 0, 5, 0)
    assert (written, await count_rows(), restarts) == ([5], 0, {"interrupted": 1})


SQLITE_LIBRARIES: dict[str, Callable[[Path], Any]] = {
    "Connection": lambda path: create_engine(f"sqlite:///{path}", poolclass=NullPool).connect(),
    "Session": lambda path: Session(create_engine(f"sqlite:///{path}", poolclass=NullPool)),
    "AsyncConnection": lambda path: create_async_engine(f"sqlite+aiosqlite:///{path}", poolclass=NullPool).connect(),
    "AsyncSession": lambda path: AsyncSession(create_async_engine(f"sqlite+aiosqlite:///{path}", poolclass=NullPool)),
    "sqlite3": sqlite3.connect,
    "aiosqlite": aiosqlite.connect,
}


class TestLibraries:
    @pytest.mark.slow_variants
    @pytest.mark.parametrize("name", SQLITE_LIBRARIES)
    async def test_sqlite(self, sqlite_url: str, ledger: Path, name: str) -> None:
        async def count_rows() -> int:
            return len(read(ledger))

        await check_library(sqlite_url, lambda: SQLITE_LIBRARIES[name](ledger), count_rows)

    async def check_on_server(self, store_url: str, url: Any, connect: Connect) -> None:
        engine = create_async_engine(url, poolclass=NullPool, isolation_level="AUTOCOMMIT")
        async with engine.connect() as db:

            async def count_rows() -> int:
                return len((await db.execute(text("SELECT * FROM ledger"))).all())

            await db.execute(text("CREATE TABLE ledger (cents INTEGER)"))
            try:
                await check_library(store_url, connect, count_rows)
            finally:
                await db.execute(text("DROP TABLE ledger"))

    @pytest.mark.parametrize("name", ["psycopg:connect", "psycopg:AsyncConnection.connect", "asyncpg:connect"])
    async def test_postgres(self, sqlite_url: str, postgres_url: str, name: str) -> None:
        url = make_url(postgres_url)
        dsn = url.set(drivername="postgresql").render_as_string(hide_password=False)
        await self.check_on_server(
            sqlite_url, url.set(drivername="postgresql+asyncpg"), lambda: resolve_name(name)(dsn)
        )

    @pytest.mark.parametrize("name", ["pymysql:connect", "aiomysql:connect", "asyncmy:connect"])
    async def test_mysql(self, sqlite_url: str, mariadb_url: str, name: str) -> None:
        url = make_url(mariadb_url).set(drivername="mysql+asyncmy")
        options = url.translate_connect_args(username="user", database="db" if "aio" in name else "database")
        await self.check_on_server(sqlite_url, url, lambda: resolve_name(name)(**options))


async def test_uncommitted_completion_does_not_block_the_settlement(postgres_url: str) -> None:
    engine = create_async_engine(make_url(postgres_url).set(drivername="postgresql+asyncpg"), poolclass=NullPool)

    class Keeper(aj.Actor):
        async def on_start(self) -> None:
            self.db = await engine.connect()

        async def on_stop(self) -> None:
            await self.db.commit()
            await self.db.close()

    @aj.job("ledger:complete", retries=0)
    async def complete(ctx: aj.JobContext, is_parent: bool) -> None:
        db = ctx.actor(Keeper).db
        await db.begin()
        await complete.options(tx=db).dispatch(False)
        await ctx.complete_in(db)
        raise ValueError

    await perform(postgres_url, aj.Queue(1, actor=Keeper), complete, True)
    async with aj.Runtime(store=postgres_url).client() as client:
        assert [run.state for run in (await client.runs.list()).runs] == ["dead_lettered"]


@dataclass(slots=True)
class Repository:
    db: Any


class TestSearch:
    @pytest.fixture
    async def db(self, ledger: Path) -> AsyncGenerator[Any]:
        """Return a connection with an uncommitted write."""
        async with aiosqlite.connect(ledger) as db:
            await db.execute(insert(5))
            yield db

    @pytest.mark.parametrize("wrap", [Repository, lambda db: [db], lambda db: {"main": db}])
    def test_connection_is_found_in_slots_and_collections(self, db: Any, wrap: Callable[[Any], Any]) -> None:
        class Slotted(aj.Actor):
            __slots__ = ("part", "unset")
            part: Any

        actor = Slotted()
        actor.part = wrap(db)
        assert find_open_connections(actor) == [db]

    def test_connection_of_the_application_context_is_left_alone(self, db: Any) -> None:
        actor = aj.Actor()
        actor.app = Repository(db)
        vars(actor)["db"] = db
        assert find_open_connections(actor) == []

    @pytest.fixture
    def module(self, monkeypatch: pytest.MonkeyPatch) -> Any:
        """Return a module that the actor's module imports."""
        module = ModuleType("shop_database")
        monkeypatch.setattr(jobs, "shop_database", module, raising=False)
        return module

    @pytest.mark.parametrize(
        "wrap",
        [
            lambda db: db,
            Repository,
            lambda db: {"main": Repository(db)},
            lambda db: SimpleNamespace(state=State({"db": db})),
        ],
        ids=["global", "slot", "item", "app.state"],
    )
    def test_connection_of_a_module_is_left_alone(self, db: Any, module: Any, wrap: Callable[[Any], Any]) -> None:
        actor = Clerk()
        module.database = wrap(db)
        exempt_global_connections(actor)
        actor.db = db
        assert find_open_connections(actor) == []

    def test_connection_that_the_actor_opens_and_publishes_is_its_own(self, db: Any, module: Any) -> None:
        actor = Clerk()
        module.registry = {}
        exempt_global_connections(actor)
        actor.db = module.registry[0] = db
        assert find_open_connections(actor) == [db]

    def test_connection_from_a_pool_is_its_own(self, db: Any, module: Any) -> None:
        actor = Clerk()
        module.pool = [db]
        exempt_global_connections(actor)
        actor.db = module.pool.pop()
        assert find_open_connections(actor) == [db]

    def test_lazy_proxy_in_a_module_is_not_loaded(self, module: Any) -> None:
        loads: list[str] = []

        class Proxy:
            def __getattr__(self, name: str) -> None:
                loads.append(name)

            @property
            def __class__(self) -> Any:
                loads.append("__class__")

        module.proxy = Proxy()
        exempt_global_connections(Clerk())
        assert loads == []

    def test_connection_in_autocommit_mode_has_nothing_to_roll_back(self, ledger: Path) -> None:
        actor = aj.Actor()
        with create_engine(f"sqlite:///{ledger}", poolclass=NullPool, isolation_level="AUTOCOMMIT").connect() as db:
            vars(actor)["db"] = db
            db.execute(text(insert(5)))
            assert find_open_connections(actor) == []

    async def test_session_that_is_out_of_reach_still_replaces_the_actor(self, sqlite_url: str, ledger: Path) -> None:
        class Nested(aj.Actor):
            async def on_start(self) -> None:
                self.service = Repository(Repository(SQLITE_LIBRARIES["Session"](ledger)))

            async def on_stop(self) -> None:
                self.service.db.db.close()

        @aj.job("ledger:nested", retries=0)
        async def write(ctx: aj.JobContext, cents: int) -> None:
            if cents:
                ctx.actor(Nested).service.db.db.execute(text(insert(cents)))
                raise ValueError

        assert await perform(sqlite_url, aj.Queue(1, actor=Nested), write, 5, 0) == {"interrupted": 1}

    @pytest.mark.parametrize("behavior", ["hangs", "raises"])
    async def test_failed_rollback_still_replaces_the_actor(
        self, sqlite_url: str, db: Any, monkeypatch: pytest.MonkeyPatch, behavior: str
    ) -> None:
        class Keeper(aj.Actor):
            async def on_start(self) -> None:
                self.db = db

        async def roll_back() -> None:
            if behavior == "hangs":
                await asyncio.Event().wait()
            raise OSError

        @aj.job("ledger:fail", retries=0)
        async def write(cents: int) -> None:
            if cents:
                raise ValueError

        monkeypatch.setattr(db, "rollback", roll_back)
        monkeypatch.setattr(rollback, "ROLLBACK_TIMEOUT", 0.01)
        assert await perform(sqlite_url, aj.Queue(1, actor=Keeper), write, 5, 0) == {"interrupted": 1}
