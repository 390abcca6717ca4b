"""Database outages during a claim, a handler and a settle, and concurrent rescues."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest
from sqlalchemy import text

import actorjobs as aj
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import becomes
from tests.system.faults.app import Work
from tests.system.faults.bench import Bench, canceled_run_ids, until


async def wait_for_heartbeat(bench: Bench) -> None:
    async def heartbeat_times() -> list[object]:
        return [worker.last_heartbeat_at for worker in await bench.client.store.workers.list()]

    before = await heartbeat_times()

    async def has_changed() -> bool:
        return await heartbeat_times() != before

    await becomes(has_changed)


@pytest.mark.long
@pytest.mark.parametrize("fault", [pytest.param("reset", marks=pytest.mark.extended), "black hole"])
async def test_six_second_outage_costs_no_attempt(bench: Bench, store_proxy: Proxy, fault: str) -> None:
    """Handlers keep running, and their outcomes are recorded after the outage."""
    await bench.worker(concurrency=10, store=store_proxy.url)
    await wait_for_heartbeat(bench)  # A worker has ten seconds from its last heartbeat.
    at_finish = [await bench.dispatch(Work(seconds=2)) for _ in range(4)]
    in_job = [await bench.dispatch(Work(seconds=9)) for _ in range(3)]
    await bench.wait_until_started([*at_finish, *in_job])
    if fault == "reset":
        store_proxy.refuse()
        store_proxy.reset()
    else:
        store_proxy.black_hole()
    await bench.dispatch_many(60, Work(seconds=0.01))  # The client bypasses the proxy.
    await asyncio.sleep(6)
    if fault == "black hole":
        store_proxy.reset()
    store_proxy.heal()
    # A claim whose response was lost can waste one attempt.
    await bench.check_history(max_attempts=1 if fault == "reset" else 2)
    assert not canceled_run_ids(bench.effects())


@pytest.mark.extended
async def test_long_outage_interrupts_runs_without_losing_them(bench: Bench, store_proxy: Proxy) -> None:
    await bench.worker(concurrency=10, store=store_proxy.url)
    long = [await bench.dispatch(Work(seconds=25)) for _ in range(5)]
    await bench.wait_until_started(long)
    store_proxy.refuse()
    store_proxy.reset()
    began = time.monotonic()
    await bench.dispatch_many(50)
    await until(lambda: set(canceled_run_ids(bench.effects())) == set(long), timeout=60)
    assert time.monotonic() - began > 7
    await asyncio.sleep(max(0.0, 25 - (time.monotonic() - began)))
    store_proxy.heal()
    await bench.check_history(120)
    runs = [await bench.client.runs.get(run_id) for run_id in long]
    assert {run.failures for run in runs} == {0}


@pytest.mark.long
@pytest.mark.parametrize("code", ["40P01", "40001"], ids=["deadlock", "serialization failure"])
async def test_rolled_back_writes_are_retried(bench: Bench, code: str) -> None:
    """Every third statement that writes runs fails with the given SQLSTATE."""
    await bench.worker(concurrency=20)
    await bench.dispatch_many(20)
    await bench.wait_until_finished()
    async with inject_rollbacks(bench, code) as count_failures:
        for _ in range(30):
            await bench.dispatch_many(3, Work(seconds=0.01))
            await bench.dispatch(Work(failures=1))
        await bench.check_history(max_attempts=2)
        assert await count_failures() > 20


@asynccontextmanager
async def inject_rollbacks(bench: Bench, code: str) -> AsyncGenerator[Callable[[], Awaitable[int]]]:
    """Make PostgreSQL fail every third write, and yield a function that counts the failures."""
    engine = bench.client.store.engine

    async def run(*statements: str) -> None:
        async with engine.begin() as connection:
            for statement in statements:
                await connection.execute(text(statement))

    async def count_failures() -> int:
        async with engine.connect() as connection:
            return int((await connection.execute(text("SELECT last_value FROM faults_victims"))).scalar_one()) // 3

    await run(
        "CREATE SEQUENCE faults_victims",  # Sequences are not rolled back.
        f"""CREATE FUNCTION faults_victim() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
              IF nextval('faults_victims') % 3 = 0 THEN RAISE EXCEPTION 'a victim' USING ERRCODE = '{code}'; END IF;
              RETURN NULL;
            END $$""",
        "CREATE TRIGGER faults_victim AFTER INSERT OR UPDATE ON actorjobs_runs EXECUTE FUNCTION faults_victim()",
    )
    try:
        yield count_failures
    finally:
        await run(
            "DROP TRIGGER faults_victim ON actorjobs_runs",
            "DROP FUNCTION faults_victim",
            "DROP SEQUENCE faults_victims",
        )


@pytest.mark.long
async def test_concurrent_rescuers_rescue_each_run_once(bench: Bench) -> None:
    """Three workers find a dead worker's runs, and runs that were dispatched without a notification."""
    dying = await bench.process(FAULTS_CONCURRENCY="40")
    lost = await bench.dispatch_many(40, Work(seconds=2))
    await bench.wait_until_started(lost)
    dying.kill()
    await dying.wait()
    async with bench.client.store.engine.connect() as connection:
        await connection.begin()
        for _ in range(200):
            await bench.dispatch(tx=connection)
        await connection.commit()
    for _ in range(3):
        await bench.worker(concurrency=20)
    await bench.check_history(max_attempts=2)
    for run_id in lost:
        outcomes = [attempt.outcome for attempt in await bench.client.runs.attempts(run_id)]
        # In between, a worker may have prefetched and released the run.
        assert (outcomes[0], outcomes[-1]) == (aj.types.Outcome.LOST, aj.types.Outcome.SUCCEEDED)
