"""Recovery from workers that are killed during shutdown, or by one of their own jobs."""

from __future__ import annotations

import asyncio
import os
import signal

import pytest

import actorjobs as aj
from actorjobs._support.lease import MAX_LEASE, MIN_LEASE
from actorjobs._worker.heartbeat import EXIT_STUCK
from tests.faults import app
from tests.faults.app import Work
from tests.faults.bench import ON_OTHER_HOST, TIMEOUT, Bench, becomes, until
from tests.support.rabbitmq.proxy import Proxy

pytestmark = [pytest.mark.system, pytest.mark.long]
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="setting a hostname requires root")


async def start_draining(bench: Bench, store: str) -> tuple[asyncio.subprocess.Process, str]:
    """Send SIGTERM to a remote worker while it performs a run that never ends.

    The worker's lease outlasts the test, so its run can resume only if the lease is
    shortened. Return the process and the run ID.
    """
    settings = {"ACTORJOBS_STORE_URL": store, "ACTORJOBS_LEASE": str(MAX_LEASE), "FAULTS_GRACE": "3600"}
    process = await bench.process(*ON_OTHER_HOST, FAULTS_STEADY="1", **settings)
    handle = await bench.client.dispatch(app.uninterruptible)
    await bench.wait_until_started([handle.id])
    await bench.worker()
    process.terminate()

    async def has_short_lease() -> bool:
        return any(worker.lease == MIN_LEASE for worker in await bench.client.store.workers.list())

    await becomes(has_short_lease)
    return process, handle.id


@needs_root
async def test_run_resumes_soon_after_a_draining_worker_is_killed(bench: Bench) -> None:
    process, run_id = await start_draining(bench, bench.store)
    process.kill()
    await bench.client.runs.wait(run_id, timeout=TIMEOUT)
    outcomes = [attempt.outcome for attempt in await bench.client.runs.attempts(run_id)]
    assert outcomes == [aj.Outcome.LOST, aj.Outcome.SUCCEEDED]


@needs_root
@pytest.mark.parametrize("holds_gil", [False, True])
async def test_disconnected_draining_worker_exits_before_its_run_resumes(
    bench: Bench, store_proxy: Proxy, holds_gil: bool
) -> None:
    process, run_id = await start_draining(bench, store_proxy.url)
    if holds_gil:
        (bench.effects_directory / "hold-gil").touch()
    store_proxy.refuse()
    store_proxy.reset()
    assert await asyncio.wait_for(process.wait(), TIMEOUT) in (EXIT_STUCK, 1)  # Either watchdog may be first.
    await bench.client.runs.wait(run_id, timeout=TIMEOUT)
    attempts = bench.effects()[run_id]
    assert attempts[1].last < attempts[2].started[0]


async def test_poison_run_kills_three_workers_and_interrupts_others_at_most_twice(bench: Bench) -> None:
    healthy = await bench.dispatch_many(4, Work(seconds=1))
    poison = await bench.dispatch(Work(crashes=True))
    for _ in range(3):
        process = await bench.process()
        await until(lambda process=process: process.returncode is not None)
        assert process.returncode == -signal.SIGKILL
    survivor = await bench.process()
    await bench.wait_until_finished()
    assert survivor.returncode is None
    assert (await bench.client.runs.get(poison)).reason == "poison"
    for run_id in healthy:
        outcomes = [attempt.outcome for attempt in await bench.client.runs.attempts(run_id)]
        assert outcomes[-1] is aj.Outcome.SUCCEEDED
        assert outcomes.count(aj.Outcome.LOST) <= 2
