"""A database that restarts, fails over, is full or is being changed, with a worker under load: nothing is lost or done
twice, every queue is served again within seconds, and no caller ever sees an error of the driver."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncConnection

import actorjobs as aj
from actorjobs._store import open_store
from actorjobs._support.clock import SystemClock
from tests.store.databases import admin_engine
from tests.support.rabbitmq.proxy import Proxy
from tests.system.support.postgres import PostgresServer

RECOVERY_SECONDS = 60.0
QUEUES = {"short": 5, "long": 40, "other": 5}

ended: Counter[str] = Counter()


@aj.job("outages:work")
async def work(ctx: aj.JobContext, seconds: float = 0.0) -> str:
    await asyncio.sleep(seconds)
    ended[ctx.run_id] += 1
    return "done"


@pytest.fixture(autouse=True)
def _nothing_yet() -> None:
    ended.clear()


@pytest.fixture
async def server(postgres_programs: Path) -> AsyncGenerator[PostgresServer]:
    async with PostgresServer(postgres_programs) as server:
        store = await open_store(server.url, namespace="default", clock=SystemClock())
        await store.migrate()
        await store.close()
        yield server


@asynccontextmanager
async def at_work(url: str) -> AsyncGenerator[aj.Runtime]:
    """A worker, and somebody who dispatches all the time and meets nothing but `StoreUnavailable`."""
    ids: list[str] = []

    async def dispatch() -> None:
        while True:
            for queue in QUEUES:
                seconds = 4.0 if queue == "long" else 0.0
                with suppress(aj.StoreUnavailable):
                    ids.append((await runtime.dispatch(work.options(queue=queue).envelope(seconds))).id)
            await asyncio.sleep(0.2)

    runtime = aj.Runtime(store=url, jobs=[work], queues=QUEUES, grace=10)
    async with runtime:
        dispatching = asyncio.create_task(dispatch())
        try:
            yield runtime
            assert not dispatching.done()
        finally:
            dispatching.cancel()
            await asyncio.wait({dispatching})
        runs = [await runtime.runs.wait(run_id, timeout=60) for run_id in ids]
        assert Counter(run.state for run in runs) == {aj.RunState.SUCCEEDED: len(ids)}
        assert {ended[run_id] for run_id in ids} == {1}


async def has_worker(runtime: aj.Runtime) -> None:
    """All is well within seconds, and the first dispatch to every queue after that goes through."""
    deadline = time.monotonic() + RECOVERY_SECONDS
    while runtime.health:
        assert time.monotonic() < deadline, runtime.health
        await asyncio.sleep(0.05)
    for queue in QUEUES:
        handle = await runtime.dispatch(work.options(queue=queue).envelope(0.0))
        assert await handle.result(timeout=60) == "done"


async def is_unwell(runtime: aj.Runtime, holds: Callable[[dict[str, str]], bool] = bool) -> None:
    deadline = time.monotonic() + RECOVERY_SECONDS
    while not holds(runtime.health):
        assert time.monotonic() < deadline, runtime.health
        await asyncio.sleep(0.02)


@pytest.mark.long
async def test_ten_restarts_cost_nothing(server: PostgresServer) -> None:
    async with at_work(server.url) as runtime:
        for number in range(10):
            await asyncio.sleep(1)
            await server.stop("immediate" if number % 2 else "fast")
            await is_unwell(runtime)
            await server.start()
            await has_worker(runtime)


@pytest.mark.long
async def test_a_server_without_room_for_us_is_waited_for(server: PostgresServer) -> None:
    async with at_work(server.url) as runtime:
        await asyncio.sleep(0.5)
        others = admin_engine(server.url, pool_size=40, isolation_level="AUTOCOMMIT")
        taken = [await others.connect()]
        while not runtime.health:  # the worker may connect again before the server is full
            await taken[0].execute(text(f"{TERMINATE_OTHERS} AND application_name = 'actorjobs'"))
            await taken[0].execute(text("SELECT pg_sleep(0.01)"))
            with suppress(Exception):  # until the server says that it has too many clients
                while True:
                    taken.append(await others.connect())
            await asyncio.sleep(0.5)
        await asyncio.sleep(3)
        for connection in taken:
            await connection.close()
        await others.dispose()
        await has_worker(runtime)


TERMINATE_OTHERS = """
    SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
    WHERE datname = current_database() AND pid <> pg_backend_pid()
"""


@pytest.mark.long
async def test_connections_to_a_server_that_became_read_only_are_replaced(postgres_url: str) -> None:
    """As after a fail-over: for a while the address leads to a standby, which still answers all who only read."""
    admin = admin_engine(postgres_url, isolation_level="AUTOCOMMIT")
    async with at_work(postgres_url) as runtime, admin.connect() as connection:
        await asyncio.sleep(0.5)
        name = (await connection.execute(text("SELECT current_database()"))).scalar_one()
        await connection.execute(text(f"ALTER DATABASE {name} SET default_transaction_read_only = on"))
        await connection.execute(text(TERMINATE_OTHERS))
        await is_unwell(runtime, lambda health: "read-only" in str(health))
        await asyncio.sleep(2)
        # Sessions of the read-only time stay as they are.
        await connection.execute(text(f"ALTER DATABASE {name} RESET default_transaction_read_only"))
        await has_worker(runtime)
    await admin.dispose()


@pytest.mark.long
async def test_a_table_that_is_away_for_a_moment_stops_nobody(any_url: str) -> None:
    admin = admin_engine(any_url, isolation_level="AUTOCOMMIT")
    async with at_work(any_url) as runtime, admin.connect() as connection:
        await asyncio.sleep(0.5)
        await connection.execute(text("ALTER TABLE actorjobs_runs RENAME TO elsewhere"))
        await is_unwell(runtime, lambda health: "actorjobs_runs" in str(health))
        await asyncio.sleep(2)
        await connection.execute(text("ALTER TABLE elsewhere RENAME TO actorjobs_runs"))
        await has_worker(runtime)
    await admin.dispose()


async def test_an_outcome_that_is_refused_holds_up_no_other(postgres_url: str) -> None:
    """For whatever reason: here a trigger refuses every outcome of one queue."""
    admin = admin_engine(postgres_url, isolation_level="AUTOCOMMIT")
    async with aj.Runtime(store=postgres_url, jobs=[work], queues=QUEUES) as runtime, admin.connect() as connection:
        for statement in REFUSE:
            await connection.execute(text(statement))
        refused = [await runtime.dispatch(work.options(queue="other").envelope()) for _ in range(20)]
        await is_unwell(runtime, lambda health: "not now" in str(health))
        for _ in range(20):
            assert await (await runtime.dispatch(work.options(queue="short").envelope())).result(timeout=60) == "done"
        assert "not now" in str(runtime.health)
        await connection.execute(text("DROP FUNCTION refuse CASCADE"))
        for handle in refused:
            assert await handle.result(timeout=60) == "done"
        assert {ended[handle.id] for handle in refused} == {1}
        await has_worker(runtime)
    await admin.dispose()


REFUSE = (
    """CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF NEW.queue = 'other' AND NEW.state = 'succeeded' THEN RAISE EXCEPTION 'not now'; END IF;
        RETURN NEW;
    END $$""",
    "CREATE TRIGGER refuse BEFORE UPDATE ON actorjobs_runs FOR EACH ROW EXECUTE FUNCTION refuse()",
)


async def refusal(dispatching: Awaitable[object]) -> aj.StoreUnavailable:
    with pytest.raises(aj.StoreUnavailable) as refused:
        await dispatching
    return refused.value


async def test_a_dispatch_whose_answer_is_lost_says_that_its_run_may_exist(postgres_url: str) -> None:
    """A trigger holds the insert until the way back is cut."""
    admin = admin_engine(postgres_url, isolation_level="AUTOCOMMIT")
    async with Proxy(postgres_url) as proxy, admin.connect() as connection:
        for statement in (*HOLD, "SELECT pg_advisory_lock(7)"):
            await connection.execute(text(statement))
        async with aj.Runtime(store=proxy.url, jobs=[work]).client() as runtime:
            dispatching = asyncio.create_task(refusal(runtime.dispatch(work.envelope(0.0))))
            await becomes(connection, IS_BLOCKED)
            proxy.black_hole(to_server=False)
            await connection.execute(text("SELECT pg_advisory_unlock(7)"))
            await becomes(connection, "SELECT count(*) = 1 FROM actorjobs_runs")
            proxy.refuse()  # the second try is sure to have made no run
            proxy.reset()
            error = await dispatching
        await connection.execute(text("DROP FUNCTION hold CASCADE"))
    await admin.dispose()
    assert error.may_have_committed
    assert "same idempotency key" in str(error)


async def becomes(connection: AsyncConnection, condition: str) -> None:
    async with asyncio.timeout(RECOVERY_SECONDS):
        while not (await connection.execute(text(condition))).scalar_one():
            await asyncio.sleep(0.02)


HOLD = (
    """CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        PERFORM pg_advisory_xact_lock(7);
        RETURN NEW;
    END $$""",
    "CREATE TRIGGER hold BEFORE INSERT ON actorjobs_runs FOR EACH ROW EXECUTE FUNCTION hold()",
)
IS_BLOCKED = """
    SELECT count(*) = 1 FROM pg_locks JOIN pg_database ON pg_database.oid = database
    WHERE datname = current_database() AND locktype = 'advisory' AND NOT granted
"""


@pytest.mark.core
async def test_a_dispatch_that_cannot_be_sent_says_that_there_is_no_run(any_url: str) -> None:
    async with Proxy(any_url) as proxy, aj.Runtime(store=proxy.url, jobs=[work]).client() as runtime:
        proxy.refuse()
        proxy.reset()
        many = [work.envelope(0.0), work.envelope(0.0)]
        while (await refusal(runtime.dispatch_many(many))).may_have_committed:
            pass  # a connection whose end has not arrived yet
        for dispatching in (runtime.dispatch_many(many), runtime.dispatch(many[0])):
            error = await refusal(dispatching)
            assert not error.may_have_committed
            assert str(error).endswith("Nothing was accepted")


async def test_health_may_be_asked_for_while_a_runtime_is_being_opened(sqlite_url: str) -> None:
    runtime = aj.Runtime(store=sqlite_url, jobs=[work], queues=QUEUES)
    opening = asyncio.create_task(runtime.open())
    seen: list[dict[str, str]] = []
    while not opening.done():
        await asyncio.sleep(0)
        if runtime.is_open:
            seen.append(runtime.health)
    await opening
    assert seen[0] == {"runtime": "it is still being opened"}
    await runtime.close()
