"""Connections to RabbitMQ that break while jobs run, and an event loop that stands still."""

from __future__ import annotations

import asyncio
import time

import pytest

from tests.faults.app import Work
from tests.faults.bench import Bench, canceled
from tests.support.rabbitmq.proxy import Proxy


async def breaks(proxy: Proxy, how: str) -> None:
    if how == "reset":
        proxy.reset()
    elif how == "half-open":
        proxy.half_open()
    else:
        proxy.black_hole()
        await asyncio.sleep(3)
        proxy.reset()
        proxy.heal()


@pytest.mark.long
@pytest.mark.parametrize(
    "how", ["reset", *(pytest.param(how, marks=pytest.mark.faults) for how in ("black hole", "half-open"))]
)
async def test_jobs_go_on_while_connections_break(bench: Bench, proxy: Proxy, how: str) -> None:
    worker = await bench.worker(at_once=20, broker=proxy.url)
    long = [await bench.dispatch(Work(seconds=5), via=worker) for _ in range(5)]
    await bench.started(long)
    for _ in range(2):
        await bench.dispatch_many(100, Work(seconds=0.01))
        delayed = [await bench.dispatch(via=worker, delay=0.3) for _ in range(20)]
        await breaks(proxy, how)
        await bench.started(delayed)
    await bench.notifies(worker)
    await bench.judge(most_attempts=1)
    assert not canceled(bench.effects())


@pytest.mark.parametrize("seconds", [3, pytest.param(40, marks=pytest.mark.faults)])
async def test_jobs_start_while_rabbitmq_refuses_connections(bench: Bench, proxy: Proxy, seconds: int) -> None:
    worker = await bench.worker(broker=proxy.url)
    proxy.refuse()
    proxy.reset()
    began = time.monotonic()
    while time.monotonic() - began < seconds:
        # Workers are notified through the store, whoever dispatches.
        await bench.started([await bench.dispatch(via=worker), await bench.dispatch()])
        await asyncio.sleep(0.1)
    assert {"broker publish", "broker consume"} <= worker.health.keys()
    proxy.heal()
    await bench.notifies(worker)
    await bench.judge(most_attempts=1)


@pytest.mark.long
@pytest.mark.parametrize("seconds", [3, pytest.param(45, marks=pytest.mark.faults)])
async def test_a_loop_that_is_held_up_settles_its_run_once(bench: Bench, seconds: int) -> None:
    """45 seconds are more than RabbitMQ waits for a heartbeat."""
    await bench.process(FAULTS_AT_ONCE="4")
    blocking = await bench.dispatch(Work(blocks=seconds, seconds=0.2))
    others = [await bench.dispatch(Work(seconds=0.5)) for _ in range(10)]
    await bench.started([blocking])
    await bench.judge(seconds + 60, most_attempts=1)
    assert set(others) <= set(bench.effects())
