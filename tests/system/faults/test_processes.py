"""Workers that die, freeze, shut down, or have a skewed clock, and clients that die."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time

import pytest

import actorjobs as aj
from tests.support import ROOT
from tests.system.faults.app import Work
from tests.system.faults.bench import ON_OTHER_HOST, Bench, until

KILL_POINTS = ("claim_due:after:1", "settle:before:1", "settle:after:1", "_publish:after:1")


@pytest.mark.long
async def test_no_run_is_lost_when_worker_dies_at_any_point(bench: Bench) -> None:
    """Workers die one after another on the same runs. No run is lost or performed twice."""
    for kill_point in KILL_POINTS:
        await bench.dispatch_many(15, Work(seconds=0.05))
        await bench.dispatch(Work(failures=1))  # Its retry publishes a notification.
        process = await bench.process(FAULTS_DIE=kill_point, FAULTS_CONCURRENCY="5")
        assert await asyncio.wait_for(process.wait(), 30) == -signal.SIGKILL, kill_point
    await bench.process()
    await bench.check_history(90)


@pytest.mark.parametrize(
    "kill_point",
    [
        "insert:after:3",
        *(pytest.param(f"_publish:{when}:1", marks=pytest.mark.extended) for when in ("before", "after")),
    ],
)
async def test_no_run_is_lost_when_client_dies_at_any_point(bench: Bench, kill_point: str) -> None:
    """Every confirmed dispatch is performed. The interrupted dispatch is atomic."""
    client = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "tests.system.faults.client",
        "50",
        env=bench.environment(FAULTS_DIE=kill_point),
        cwd=ROOT,
        stdout=asyncio.subprocess.PIPE,
    )
    out, _ = await asyncio.wait_for(client.communicate(), 30)
    assert client.returncode == -signal.SIGKILL
    confirmed = out.decode().split()
    assert confirmed
    await bench.track_all_runs()
    assert set(confirmed) <= set(bench.dispatched)
    await bench.worker()
    await bench.check_history(max_attempts=1)


@pytest.mark.extended
@pytest.mark.skipif(os.geteuid() != 0, reason="setting a hostname requires root")
async def test_frozen_worker_is_fenced_when_it_resumes(bench: Bench) -> None:
    first = await bench.process(*ON_OTHER_HOST)
    runs = [await bench.dispatch(Work(seconds=8)) for _ in range(5)]
    await bench.wait_until_started(runs)
    await bench.worker()
    await asyncio.sleep(16)  # A worker must be up this long before it declares others dead.
    long_runs = [await bench.dispatch(Work(seconds=100)) for _ in range(3)]
    await bench.wait_until_started(long_runs)
    owned = {run_id for run_id in long_runs if first.pid in bench.effects()[run_id][1].pids}
    while not owned:
        run_id = await bench.dispatch(Work(seconds=100))
        await bench.wait_until_started([run_id])
        owned = {
            tracked_id for tracked_id in bench.dispatched if first.pid in bench.effects()[tracked_id][1].pids
        } - set(runs)
    first.send_signal(signal.SIGSTOP)
    began = time.monotonic()
    await until(lambda: all(2 in bench.effects()[run_id] for run_id in owned), timeout=80)
    print(f"\nrescued after {time.monotonic() - began:.1f} s")
    await asyncio.sleep(max(0.0, 20 - (time.monotonic() - began)))
    first.send_signal(signal.SIGCONT)
    await until(lambda: all(bench.effects()[run_id][1].canceled for run_id in owned), timeout=60)
    await bench.wait_until_finished(150)
    for run_id in owned:
        outcomes = [attempt.outcome for attempt in await bench.client.runs.attempts(run_id)]
        assert outcomes == [aj.types.Outcome.LOST, aj.types.Outcome.SUCCEEDED]
    # The process continues as a worker under a new ID.
    await bench.dispatch_many(50, Work(seconds=0.3))
    await bench.wait_until_finished(60)
    assert first.returncode is None


@pytest.mark.long
@pytest.mark.parametrize("offset", ["3600", pytest.param("-3600", marks=pytest.mark.extended)])
async def test_skewed_clock_starts_no_run_early(bench: Bench, offset: str) -> None:
    await bench.process(FAULTS_CLOCK=offset)
    runs = [await bench.dispatch(delay=delay) for delay in (0.0, 0.5, 2.0)]
    runs.append(await bench.dispatch(Work(failures=1)))
    await bench.check_history()
    for run_id in runs:
        run = await bench.client.runs.get(run_id)
        assert run.claimed_at is not None
        assert run.claimed_at >= run.available_at


@pytest.mark.long
@pytest.mark.parametrize("signals", [pytest.param(1, marks=pytest.mark.extended), 2])
async def test_shutdown_under_load_loses_no_run(bench: Bench, signals: int) -> None:
    """No failure is counted, even when a second signal forces an immediate exit."""
    first = await bench.process()
    await bench.dispatch_many(300, Work(seconds=0.2))
    await until(lambda: len(bench.effects()) > 30)
    first.terminate()
    if signals == 2:
        await asyncio.sleep(0.1)
        first.terminate()
    status = await asyncio.wait_for(first.wait(), 20)
    assert status == (0 if signals == 1 else 3)
    counts = (await bench.client.runs.counts()).states
    assert counts[aj.RunState.RUNNING] == 0 or signals == 2
    await bench.worker(concurrency=50)
    await bench.check_history()
    runs = [await bench.client.runs.get(run_id) for run_id in bench.dispatched]
    assert {run.failures for run in runs} == {0}
