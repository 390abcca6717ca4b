"""Spurious cancellations raised by the driver, and callers that are canceled."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from typing import Any

import aio_pika
import aiormq
import pytest

from actorjobs._brokers.rabbitmq.notifications import BATCH_SIZE
from actorjobs._model.claims import NextAttempt
from actorjobs._model.run import new_id
from tests.brokers.pools import notifier_of
from tests.system.faults.app import Work
from tests.system.faults.bench import Bench, until

CHANNEL_CALLS = [
    "exchange_declare",
    "queue_declare",
    "queue_bind",
    "exchange_bind",
    "basic_qos",
    "close",
]


class SpuriousCancellations:
    """A patch that makes the next `remaining` calls raise `CancelledError`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, *, after: bool) -> None:
        self.remaining = 0
        real = getattr(owner, name)

        async def call(*args: Any, **options: Any) -> Any:
            if self.remaining > 0 and not after:
                self.remaining -= 1
                raise asyncio.CancelledError
            result = await real(*args, **options)
            if self.remaining > 0:
                self.remaining -= 1
                raise asyncio.CancelledError
            return result

        monkeypatch.setattr(owner, name, call)


def patch_target(call: str) -> tuple[Any, str]:
    if call == "connect":
        return aio_pika.Connection, "connect"
    if call == "channel":
        return aiormq.Connection, "channel"
    return aiormq.Channel, call


@pytest.mark.long
@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
@pytest.mark.parametrize(
    "call",
    [
        *("basic_consume", "basic_publish", "basic_ack"),
        *(pytest.param(call, marks=pytest.mark.extended) for call in ("connect", "channel", *CHANNEL_CALLS)),
    ],
)
async def test_spurious_cancellation_costs_only_a_connection(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, call: str, after: bool
) -> None:
    worker = await bench.worker(concurrency=1)
    await bench.wait_for_notification(worker)
    cancellations = SpuriousCancellations(monkeypatch, *patch_target(call), after=after)
    cancellations.remaining = 3
    notifier = notifier_of(worker)
    for session in (notifier._publishing, notifier._consuming):
        if session.connection is not None:
            await session.connection.close()
    async with asyncio.timeout(60):
        while cancellations.remaining:
            runs = [await bench.dispatch(via=worker), await bench.dispatch(via=worker, delay=0.3)]
            await bench.wait_until_started(runs)
    await bench.wait_for_notification(worker)
    await bench.check_history(max_attempts=1)


async def test_connection_lost_while_publishing_costs_one_batch(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    notifier = notifier_of(bench.client)
    await until(lambda: notifier.stats.is_connected)
    cancellations = SpuriousCancellations(monkeypatch, *patch_target("basic_publish"), after=False)
    cancellations.remaining = 1
    notifier.notify("work", [NextAttempt("work", "faults:work", new_id(), 1) for _ in range(BATCH_SIZE + 3)])
    await until(lambda: notifier.stats.notifications["published"] == 3)
    await bench.client.close()


async def test_canceled_dispatch_is_atomic(bench: Bench) -> None:
    rng = random.Random(17)
    worker = await bench.worker()

    async def caller() -> None:
        for _ in range(10):
            task = asyncio.ensure_future(bench.dispatch(via=worker))
            await asyncio.sleep(rng.choice((0, 0, rng.uniform(0, 0.01))))
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    await asyncio.gather(*(caller() for _ in range(20)))
    await worker.close()  # Every accepted dispatch is committed after this.
    await bench.track_all_runs()
    await bench.worker()
    await bench.check_history(max_attempts=1)


async def test_canceled_close_leaves_no_run_behind(bench: Bench) -> None:
    """The close is canceled at random times. Other workers finish the remaining runs."""
    rng = random.Random(71)
    for _ in range(6):
        runtime = bench.runtime(concurrency=5, grace=0.2)
        await runtime.open()
        await bench.dispatch_many(10, Work(seconds=0.1))
        closing = asyncio.ensure_future(runtime.close())
        await asyncio.sleep(rng.uniform(0, 0.4))
        closing.cancel()
        with suppress(asyncio.CancelledError):
            await closing
    await bench.worker(concurrency=20)
    await bench.check_history()
