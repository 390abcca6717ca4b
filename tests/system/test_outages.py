"""Restart, fail over, saturate and alter the database under a loaded worker.

No run is lost or performed twice, every queue recovers within seconds, and callers
never see a driver error.
"""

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
from actorjobs._store.store import open_store
from actorjobs._support.clock import SystemClock
from tests.store.databases import admin_engine
from tests.support.rabbitmq.proxy import Proxy
from tests.system.support.postgres import PostgresServer

RECOVERY_SECONDS = 60.0
QUEUES = {"short": 5, "long": 40, "other": 5}

completions: Counter[str] = Counter()


@aj.job("outages:work")
async def work(ctx: aj.JobContext, seconds: float = 0.0) -> str:
    await asyncio.sleep(seconds)
    completions[ctx.run_id] += 1
    return "done"


@pytest.fixture(autouse=True)
def _reset_completions() -> None:
    completions.clear()


@pytest.fixture
async def server(postgres_programs: Path) -> AsyncGenerator[PostgresServer]:
    async with PostgresServer(postgres_programs) as server:
        store = await open_store(server.url, namespace="default", clock=SystemClock())
        await store.migrate()
        await store.close()
        yield server


@asynccontextmanager
async def worker_under_load(url: str) -> AsyncGenerator[aj.Runtime]:
    """Run a worker and a continuous dispatcher that tolerates only `StoreUnavailable`."""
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
        assert {completions[run_id] for run_id in ids} == {1}


async def assert_recovers(runtime: aj.Runtime) -> None:
    """Check that the runtime recovers and that the next dispatch to each queue succeeds."""
    deadline = time.monotonic() + RECOVERY_SECONDS
    while runtime.health:
        assert time.monotonic() < deadline, runtime.health
        await asyncio.sleep(0.05)
    for queue in QUEUES:
        handle = await runtime.dispatch(work.options(queue=queue).envelope(0.0))
        assert await handle.result(timeout=60) == "done"


async def wait_until_unhealthy(runtime: aj.Runtime, predicate: Callable[[dict[str, str]], bool] = bool) -> None:
    deadline = time.monotonic() + RECOVERY_SECONDS
    while not predicate(runtime.health):
        assert time.monotonic() < deadline, runtime.health
        await asyncio.sleep(0.02)


@pytest.mark.long
async def test_no_run_is_lost_across_ten_database_restarts(server: PostgresServer) -> None:
    async with worker_under_load(server.url) as runtime:
        for number in range(10):
            await asyncio.sleep(1)
            await server.stop("immediate" if number % 2 else "fast")
            await wait_until_unhealthy(runtime)
            await server.start()
            await assert_recovers(runtime)


@pytest.mark.long
async def test_worker_recovers_from_server_connection_limit(server: PostgresServer) -> None:
    async with worker_under_load(server.url) as runtime:
        await asyncio.sleep(0.5)
        others = admin_engine(server.url, pool_size=40, isolation_level="AUTOCOMMIT")
        connections = [await others.connect()]
        while not runtime.health:  # The worker may reconnect before the server is full.
            await connections[0].execute(text(f"{TERMINATE_OTHERS} AND application_name = 'actorjobs'"))
            await connections[0].execute(text("SELECT pg_sleep(0.01)"))
            with suppress(Exception):  # Connect until the server reports too many clients.
                while True:
                    connections.append(await others.connect())
            await asyncio.sleep(0.5)
        await asyncio.sleep(3)
        for connection in connections:
            await connection.close()
        await others.dispose()
        await assert_recovers(runtime)


TERMINATE_OTHERS = """
    SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity
    WHERE datname = current_database() AND pid <> pg_backend_pid()
"""


@pytest.mark.long
async def test_connections_to_read_only_server_are_replaced(postgres_url: str) -> None:
    """After a failover, the URL can briefly point to a standby that still serves reads."""
    admin = admin_engine(postgres_url, isolation_level="AUTOCOMMIT")
    async with worker_under_load(postgres_url) as runtime, admin.connect() as connection:
        await asyncio.sleep(0.5)
        name = (await connection.execute(text("SELECT current_database()"))).scalar_one()
        await connection.execute(text(f"ALTER DATABASE {name} SET default_transaction_read_only = on"))
        await connection.execute(text(TERMINATE_OTHERS))
        await wait_until_unhealthy(runtime, lambda health: "read-only" in str(health))
        await asyncio.sleep(2)
        # Sessions that were opened in the meantime remain read-only.
        await connection.execute(text(f"ALTER DATABASE {name} RESET default_transaction_read_only"))
        await assert_recovers(runtime)
    await admin.dispose()


@pytest.mark.long
async def test_worker_recovers_from_temporarily_missing_table(any_url: str) -> None:
    admin = admin_engine(any_url, isolation_level="AUTOCOMMIT")
    async with worker_under_load(any_url) as runtime, admin.connect() as connection:
        await asyncio.sleep(0.5)
        await connection.execute(text("ALTER TABLE actorjobs_runs RENAME TO elsewhere"))
        await wait_until_unhealthy(runtime, lambda health: "actorjobs_runs" in str(health))
        await asyncio.sleep(2)
        await connection.execute(text("ALTER TABLE elsewhere RENAME TO actorjobs_runs"))
        await assert_recovers(runtime)
    await admin.dispose()


async def test_rejected_outcome_does_not_block_other_outcomes(postgres_url: str) -> None:
    """A trigger rejects every successful outcome in one queue."""
    admin = admin_engine(postgres_url, isolation_level="AUTOCOMMIT")
    async with aj.Runtime(store=postgres_url, jobs=[work], queues=QUEUES) as runtime, admin.connect() as connection:
        for statement in REJECT_OUTCOMES:
            await connection.execute(text(statement))
        rejected = [await runtime.dispatch(work.options(queue="other").envelope()) for _ in range(20)]
        await wait_until_unhealthy(runtime, lambda health: "not now" in str(health))
        for _ in range(20):
            assert await (await runtime.dispatch(work.options(queue="short").envelope())).result(timeout=60) == "done"
        assert "not now" in str(runtime.health)
        await connection.execute(text("DROP FUNCTION reject_outcome CASCADE"))
        for handle in rejected:
            assert await handle.result(timeout=60) == "done"
        assert {completions[handle.id] for handle in rejected} == {1}
        await assert_recovers(runtime)
    await admin.dispose()


REJECT_OUTCOMES = (
    """CREATE FUNCTION reject_outcome() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        IF NEW.queue = 'other' AND NEW.state = 'succeeded' THEN RAISE EXCEPTION 'not now'; END IF;
        RETURN NEW;
    END $$""",
    "CREATE TRIGGER reject_outcome BEFORE UPDATE ON actorjobs_runs FOR EACH ROW EXECUTE FUNCTION reject_outcome()",
)


async def expect_unavailable(dispatching: Awaitable[object]) -> aj.StoreUnavailable:
    with pytest.raises(aj.StoreUnavailable) as raised:
        await dispatching
    return raised.value


async def test_dispatch_with_lost_response_reports_possible_commit(postgres_url: str) -> None:
    """A trigger blocks the insert until the proxy drops the server's responses."""
    admin = admin_engine(postgres_url, isolation_level="AUTOCOMMIT")
    async with Proxy(postgres_url) as proxy, admin.connect() as connection:
        for statement in (*BLOCK_INSERTS, "SELECT pg_advisory_lock(7)"):
            await connection.execute(text(statement))
        async with aj.Runtime(store=proxy.url, jobs=[work]).client() as runtime:
            dispatching = asyncio.create_task(expect_unavailable(runtime.dispatch(work.envelope(0.0))))
            await wait_for_sql(connection, IS_BLOCKED)
            proxy.black_hole(to_server=False)
            await connection.execute(text("SELECT pg_advisory_unlock(7)"))
            await wait_for_sql(connection, "SELECT count(*) = 1 FROM actorjobs_runs")
            proxy.refuse()  # The retry certainly creates no run.
            proxy.reset()
            error = await dispatching
        await connection.execute(text("DROP FUNCTION hold CASCADE"))
    await admin.dispose()
    assert error.may_have_committed
    assert "same idempotency key" in str(error)


async def wait_for_sql(connection: AsyncConnection, condition: str) -> None:
    async with asyncio.timeout(RECOVERY_SECONDS):
        while not (await connection.execute(text(condition))).scalar_one():
            await asyncio.sleep(0.02)


BLOCK_INSERTS = (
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


@pytest.mark.quick_everywhere
async def test_unsent_dispatch_reports_that_nothing_was_dispatched(any_url: str) -> None:
    async with Proxy(any_url) as proxy, aj.Runtime(store=proxy.url, jobs=[work]).client() as runtime:
        proxy.refuse()
        proxy.reset()
        envelopes = [work.envelope(0.0), work.envelope(0.0)]
        while (await expect_unavailable(runtime.dispatch_many(envelopes))).may_have_committed:
            pass  # The reset has not reached this connection yet.
        for dispatching in (runtime.dispatch_many(envelopes), runtime.dispatch(envelopes[0])):
            error = await expect_unavailable(dispatching)
            assert not error.may_have_committed
            assert str(error).endswith("Nothing was dispatched.")


async def test_health_is_available_while_runtime_is_starting(sqlite_url: str) -> None:
    runtime = aj.Runtime(store=sqlite_url, jobs=[work], queues=QUEUES)
    opening = asyncio.create_task(runtime.open())
    reports: list[dict[str, str]] = []
    while not opening.done():
        await asyncio.sleep(0)
        if runtime.is_open:
            reports.append(runtime.health)
    await opening
    assert reports[0] == {"runtime": "The runtime is still starting."}
    await runtime.close()
