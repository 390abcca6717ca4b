"""Worker processes that die, stop, have the wrong time, or are asked to leave; and callers that die."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time

import pytest

import actorjobs as aj
from tests.faults.app import Work
from tests.faults.bench import ELSEWHERE, ROOT, Bench, until

pytestmark = pytest.mark.system

DURATION_BUCKETS = ("claim_due:after:1", "settle:before:1", "settle:after:1", "_publish:after:1")


@pytest.mark.long
async def test_workers_may_die_at_any_step(bench: Bench) -> None:
    """One worker after the other dies, all on the same runs; none is lost, none is done twice."""
    for step in DURATION_BUCKETS:
        await bench.dispatch_many(15, Work(seconds=0.05))
        await bench.dispatch(Work(failures=1))  # whose retry is published
        process = await bench.process(FAULTS_DIE=step, FAULTS_AT_ONCE="5")
        assert await asyncio.wait_for(process.wait(), 30) == -signal.SIGKILL, step
    await bench.process()
    await bench.judge(90)


@pytest.mark.parametrize(
    "step",
    ["insert:after:3", *(pytest.param(f"_publish:{when}:1", marks=pytest.mark.faults) for when in ("before", "after"))],
)
async def test_a_caller_may_die_at_any_step(bench: Bench, step: str) -> None:
    """Whatever it was told is performed. The dispatch during which it died was accepted or not."""
    client = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "tests.faults.client",
        "50",
        env=bench.environment(FAULTS_DIE=step),
        cwd=ROOT,
        stdout=asyncio.subprocess.PIPE,
    )
    out, _ = await asyncio.wait_for(client.communicate(), 30)
    assert client.returncode == -signal.SIGKILL
    told = out.decode().split()
    assert told
    await bench.told_all()
    assert set(told) <= set(bench.told)
    await bench.worker()
    await bench.judge(most_attempts=1)


@pytest.mark.faults
@pytest.mark.skipif(os.geteuid() != 0, reason="a host name of its own needs root")
async def test_a_stopped_worker_is_a_zombie_when_it_comes_back(bench: Bench) -> None:
    first = await bench.process(*ELSEWHERE)
    runs = [await bench.dispatch(Work(seconds=8)) for _ in range(5)]
    await bench.started(runs)
    await bench.worker()
    await asyncio.sleep(16)  # until it has lived long enough to judge others
    again = [await bench.dispatch(Work(seconds=100)) for _ in range(3)]
    await bench.started(again)
    mine = {run_id for run_id in again if first.pid in bench.effects()[run_id][1].pids}
    while not mine:
        run_id = await bench.dispatch(Work(seconds=100))
        await bench.started([run_id])
        mine = {one for one in bench.told if first.pid in bench.effects()[one][1].pids} - set(runs)
    first.send_signal(signal.SIGSTOP)
    began = time.monotonic()
    await until(lambda: all(2 in bench.effects()[run_id] for run_id in mine), within=80)
    print(f"\nrescued after {time.monotonic() - began:.1f} s")
    await asyncio.sleep(max(0.0, 20 - (time.monotonic() - began)))
    first.send_signal(signal.SIGCONT)
    await until(lambda: all(bench.effects()[run_id][1].canceled for run_id in mine), within=60)
    await bench.all_over(150)
    for run_id in mine:
        outcomes = [attempt.outcome for attempt in await bench.client.runs.attempts(run_id)]
        assert outcomes == [aj.Outcome.LOST, aj.Outcome.SUCCEEDED]
    # It is a worker again, under another name.
    await bench.dispatch_many(50, Work(seconds=0.3))
    await bench.all_over(60)
    assert first.returncode is None


@pytest.mark.long
@pytest.mark.parametrize("off", ["3600", pytest.param("-3600", marks=pytest.mark.faults)])
async def test_a_wrong_clock_starts_nothing_early(bench: Bench, off: str) -> None:
    await bench.process(FAULTS_CLOCK=off)
    runs = [await bench.dispatch(delay=delay) for delay in (0.0, 0.5, 2.0)]
    runs.append(await bench.dispatch(Work(failures=1)))
    await bench.judge()
    for run_id in runs:
        run = await bench.client.runs.get(run_id)
        assert run.claimed_at is not None
        assert run.claimed_at >= run.available_at


@pytest.mark.long
@pytest.mark.parametrize("signals", [pytest.param(1, marks=pytest.mark.faults), 2])
async def test_a_worker_that_leaves_under_load_loses_nothing(bench: Bench, signals: int) -> None:
    """No failure is counted, also when it leaves at once for a second signal."""
    first = await bench.process()
    await bench.dispatch_many(300, Work(seconds=0.2))
    await until(lambda: len(bench.effects()) > 30)
    first.terminate()
    if signals == 2:
        await asyncio.sleep(0.1)
        first.terminate()
    status = await asyncio.wait_for(first.wait(), 20)
    assert status == (0 if signals == 1 else 3)
    counts = await bench.client.runs.count_by_state()
    assert counts[aj.RunState.RUNNING] == 0 or signals == 2
    await bench.worker(at_once=50)
    await bench.judge()
    runs = [await bench.client.runs.get(run_id) for run_id in bench.told]
    assert {run.failures for run in runs} == {0}
