"""RabbitMQ connections that break while jobs run, and a blocked event loop."""

from __future__ import annotations

import asyncio
import time

import pytest

from tests.support.rabbitmq.proxy import Proxy
from tests.system.faults.app import Work
from tests.system.faults.bench import Bench, canceled_run_ids


async def break_connections(proxy: Proxy, fault: str) -> None:
    if fault == "reset":
        proxy.reset()
    elif fault == "half-open":
        proxy.half_open()
    else:
        proxy.black_hole()
        await asyncio.sleep(3)
        proxy.reset()
        proxy.heal()


@pytest.mark.long
@pytest.mark.parametrize(
    "fault", ["reset", *(pytest.param(fault, marks=pytest.mark.extended) for fault in ("black hole", "half-open"))]
)
async def test_jobs_continue_while_connections_break(bench: Bench, proxy: Proxy, fault: str) -> None:
    worker = await bench.worker(concurrency=20, broker=proxy.url)
    long = [await bench.dispatch(Work(seconds=5), via=worker) for _ in range(5)]
    await bench.wait_until_started(long)
    for _ in range(2):
        await bench.dispatch_many(100, Work(seconds=0.01))
        delayed = [await bench.dispatch(via=worker, delay=0.3) for _ in range(20)]
        await break_connections(proxy, fault)
        await bench.wait_until_started(delayed)
    await bench.wait_for_notification(worker)
    await bench.check_history(max_attempts=1)
    assert not canceled_run_ids(bench.effects())


@pytest.mark.parametrize("seconds", [3, pytest.param(40, marks=pytest.mark.extended)])
async def test_jobs_start_while_rabbitmq_rejects_connections(bench: Bench, proxy: Proxy, seconds: int) -> None:
    worker = await bench.worker(broker=proxy.url)
    proxy.refuse()
    proxy.reset()
    began = time.monotonic()
    while time.monotonic() - began < seconds:
        # The store notifies the worker, regardless of which process dispatches.
        await bench.wait_until_started([await bench.dispatch(via=worker), await bench.dispatch()])
        await asyncio.sleep(0.1)
    assert {"broker publish", "broker consume"} <= worker.health.keys()
    proxy.heal()
    await bench.wait_for_notification(worker)
    await bench.check_history(max_attempts=1)


@pytest.mark.long
@pytest.mark.parametrize("seconds", [3, pytest.param(45, marks=pytest.mark.extended)])
async def test_run_that_blocks_event_loop_is_settled_once(bench: Bench, seconds: int) -> None:
    """45 seconds exceeds RabbitMQ's heartbeat timeout."""
    await bench.process(FAULTS_CONCURRENCY="4")
    blocking = await bench.dispatch(Work(blocks=seconds, seconds=0.2))
    others = [await bench.dispatch(Work(seconds=0.5)) for _ in range(10)]
    await bench.wait_until_started([blocking])
    await bench.check_history(seconds + 60, max_attempts=1)
    assert set(others) <= set(bench.effects())
