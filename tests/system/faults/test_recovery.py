"""Recovery from workers that are killed during shutdown, or by one of their own jobs."""

from __future__ import annotations

import asyncio
import signal
from datetime import UTC, datetime, timedelta

import pytest

import actorjobs as aj
from tests.system.faults import app
from tests.system.faults.app import Work
from tests.system.faults.bench import TIMEOUT, Bench, becomes, until

pytestmark = pytest.mark.long


async def test_run_is_not_charged_when_a_draining_worker_is_killed(bench: Bench) -> None:
    async def is_draining() -> bool:
        return any(worker.is_draining for worker in await bench.client.store.workers.list())

    process = await bench.process(FAULTS_GRACE="3600")
    handle = await bench.client.dispatch(app.uninterruptible)
    await bench.wait_until_started([handle.id])
    process.terminate()
    await becomes(is_draining)
    process.kill()
    await process.wait()
    await bench.client.diagnose(repair=True)
    run = await handle.run()
    assert (run.state, run.lost_attempts) == (aj.RunState.RETRYING, 0)


async def test_poison_run_kills_five_workers_and_interrupts_others_at_most_twice(bench: Bench) -> None:
    healthy = await bench.dispatch_many(4, Work(seconds=1))
    poison = await bench.dispatch(Work(crashes=True))
    for _ in range(3):
        process = await bench.process()
        await until(lambda process=process: process.returncode is not None)
        assert process.returncode == -signal.SIGKILL

    async def is_delayed() -> bool:
        run = await bench.client.runs.get(poison)
        return run.available_at > datetime.now(UTC) + timedelta(minutes=1)

    for _ in range(2):
        process = await bench.process()
        await becomes(is_delayed)
        for run_id in healthy:
            await bench.client.runs.wait(run_id, timeout=TIMEOUT)
        assert process.returncode is None
        await bench.client.runs.reschedule(poison, datetime.now(UTC))
        assert await asyncio.wait_for(process.wait(), TIMEOUT) == -signal.SIGKILL
    survivor = await bench.process()
    await bench.wait_until_finished()
    assert survivor.returncode is None
    assert (await bench.client.runs.get(poison)).reason == "poison"
    for run_id in healthy:
        outcomes = [attempt.outcome for attempt in await bench.client.runs.attempts(run_id)]
        assert outcomes[-1] is aj.types.Outcome.SUCCEEDED
        assert outcomes.count(aj.types.Outcome.LOST) <= 2
