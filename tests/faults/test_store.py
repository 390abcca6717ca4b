"""A database that is away at a claim, in a job, at a finish; and several workers that rescue the same runs."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest
from sqlalchemy import text

import actorjobs as aj
from tests.faults.app import Work
from tests.faults.bench import Bench, canceled, until
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import becomes


async def next_heartbeat(bench: Bench) -> None:
    async def beats() -> list[object]:
        return [worker.last_heartbeat_at for worker in await bench.client.store.workers.list()]

    before = await beats()

    async def has_come() -> bool:
        return await beats() != before

    await becomes(has_come)


@pytest.mark.long
@pytest.mark.parametrize("how", [pytest.param("reset", marks=pytest.mark.faults), "black hole"])
async def test_a_database_that_is_away_for_six_seconds_costs_no_attempt(
    bench: Bench, store_proxy: Proxy, how: str
) -> None:
    """Jobs go on, and their outcomes are recorded once it is back."""
    await bench.worker(at_once=10, store=store_proxy.url)
    await next_heartbeat(bench)  # from the last one on, a worker has ten seconds
    at_finish = [await bench.dispatch(Work(seconds=2)) for _ in range(4)]
    in_job = [await bench.dispatch(Work(seconds=9)) for _ in range(3)]
    await bench.started([*at_finish, *in_job])
    if how == "reset":
        store_proxy.refuse()
        store_proxy.reset()
    else:
        store_proxy.black_hole()
    await bench.dispatch_many(60, Work(seconds=0.01))  # by the client, whose way is free
    await asyncio.sleep(6)
    if how == "black hole":
        store_proxy.reset()
    store_proxy.heal()
    # A claim whose answer was lost is the one attempt that may be in vain.
    await bench.judge(most_attempts=1 if how == "reset" else 2)
    assert not canceled(bench.effects())


@pytest.mark.faults
async def test_a_database_that_is_away_for_long_interrupts_and_loses_nothing(bench: Bench, store_proxy: Proxy) -> None:
    await bench.worker(at_once=10, store=store_proxy.url)
    long = [await bench.dispatch(Work(seconds=25)) for _ in range(5)]
    await bench.started(long)
    store_proxy.refuse()
    store_proxy.reset()
    began = time.monotonic()
    await bench.dispatch_many(50)
    await until(lambda: set(canceled(bench.effects())) == set(long), within=60)
    assert time.monotonic() - began > 7
    await asyncio.sleep(max(0.0, 25 - (time.monotonic() - began)))
    store_proxy.heal()
    await bench.judge(120)
    runs = [await bench.client.runs.get(run_id) for run_id in long]
    assert {run.failures for run in runs} == {0}


@pytest.mark.long
@pytest.mark.parametrize("code", ["40P01", "40001"], ids=["deadlock", "serialization failure"])
async def test_what_the_database_takes_back_is_written_again(bench: Bench, code: str) -> None:
    """Each third statement that writes runs ends in what PostgreSQL says to a victim."""
    await bench.worker(at_once=20)
    await bench.dispatch_many(20)
    await bench.all_over()
    async with victims(bench, code) as number:
        for _ in range(30):
            await bench.dispatch_many(3, Work(seconds=0.01))
            await bench.dispatch(Work(failures=1))
        await bench.judge(most_attempts=2)
        assert await number() > 20


@asynccontextmanager
async def victims(bench: Bench, code: str) -> AsyncGenerator[Callable[[], Awaitable[int]]]:
    """Have PostgreSQL itself refuse what is written, each third time; how often, is the answer to a call."""
    engine = bench.client.store.engine

    async def run(*statements: str) -> None:
        async with engine.begin() as connection:
            for statement in statements:
                await connection.execute(text(statement))

    async def number() -> int:
        async with engine.connect() as connection:
            return int((await connection.execute(text("SELECT last_value FROM faults_victims"))).scalar_one()) // 3

    await run(
        "CREATE SEQUENCE faults_victims",  # which no rollback takes back
        f"""CREATE FUNCTION faults_victim() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
              IF nextval('faults_victims') % 3 = 0 THEN RAISE EXCEPTION 'a victim' USING ERRCODE = '{code}'; END IF;
              RETURN NULL;
            END $$""",
        "CREATE TRIGGER faults_victim AFTER INSERT OR UPDATE ON actorjobs_runs EXECUTE FUNCTION faults_victim()",
    )
    try:
        yield number
    finally:
        await run(
            "DROP TRIGGER faults_victim ON actorjobs_runs",
            "DROP FUNCTION faults_victim",
            "DROP SEQUENCE faults_victims",
        )


@pytest.mark.long
async def test_two_rescuers_do_everything_once(bench: Bench) -> None:
    """Three workers find the runs of a dead one, and runs of which no worker was notified."""
    dying = await bench.process(FAULTS_AT_ONCE="40")
    lost = await bench.dispatch_many(40, Work(seconds=2))
    await bench.started(lost)
    dying.kill()
    await dying.wait()
    async with bench.client.store.engine.connect() as connection:
        await connection.begin()
        for _ in range(200):
            await bench.dispatch(tx=connection)
        await connection.commit()
    for _ in range(3):
        await bench.worker(at_once=20)
    await bench.judge(most_attempts=2)
    for run_id in lost:
        outcomes = [attempt.outcome for attempt in await bench.client.runs.attempts(run_id)]
        # In between, a worker may have claimed it ahead and handed it back.
        assert (outcomes[0], outcomes[-1]) == (aj.Outcome.LOST, aj.Outcome.SUCCEEDED)
