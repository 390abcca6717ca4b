"""Driver calls that end in a cancellation that the caller did not ask for, and callers that are canceled."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from typing import Any

import aio_pika
import aiormq
import pytest

from tests.brokers.pools import notifier_of
from tests.faults.app import Work
from tests.faults.bench import Bench, until

CHANNEL_CALLS = [
    "exchange_declare",
    "queue_declare",
    "queue_bind",
    "exchange_bind",
    "basic_qos",
    "close",
]


class Phantoms:
    """Have some of the next calls end in a bare CancelledError."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, *, after: bool) -> None:
        self.left = 0
        real = getattr(owner, name)

        async def call(*args: Any, **options: Any) -> Any:
            if self.left > 0 and not after:
                self.left -= 1
                raise asyncio.CancelledError
            answer = await real(*args, **options)
            if self.left > 0:
                self.left -= 1
                raise asyncio.CancelledError
            return answer

        monkeypatch.setattr(owner, name, call)


def source_location(call: str) -> tuple[Any, str]:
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
        *(pytest.param(call, marks=pytest.mark.faults) for call in ("connect", "channel", *CHANNEL_CALLS)),
    ],
)
async def test_a_phantom_cancellation_ends_nothing_but_a_connection(
    bench: Bench, monkeypatch: pytest.MonkeyPatch, call: str, after: bool
) -> None:
    worker = await bench.worker(at_once=1)
    await bench.notifies(worker)
    phantoms = Phantoms(monkeypatch, *source_location(call), after=after)
    phantoms.left = 3
    notifier = notifier_of(worker)
    for session in (notifier._publishing, notifier._consuming):
        if session.connection is not None:
            await session.connection.close()
    async with asyncio.timeout(60):
        while phantoms.left:
            runs = [await bench.dispatch(via=worker), await bench.dispatch(via=worker, delay=0.3)]
            await bench.started(runs)
    await bench.notifies(worker)
    await bench.judge(most_attempts=1)


async def test_a_connection_lost_while_publishing_costs_one_notification(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    notifier = notifier_of(bench.client)
    await until(lambda: notifier.stats.is_connected)
    phantoms = Phantoms(monkeypatch, *source_location("basic_publish"), after=False)
    phantoms.left = 1
    for delay in (0, 5, 10, 20):
        notifier.notify("work", delay=delay)
    await until(lambda: notifier.stats.notifications["published"] == 3)
    await bench.client.close()


async def test_a_canceled_dispatch_is_accepted_or_not(bench: Bench) -> None:
    dice = random.Random(17)
    worker = await bench.worker()

    async def caller() -> None:
        for _ in range(10):
            task = asyncio.ensure_future(bench.dispatch(via=worker))
            await asyncio.sleep(dice.choice((0, 0, dice.uniform(0, 0.01))))
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task

    await asyncio.gather(*(caller() for _ in range(20)))
    await worker.close()  # whatever was accepted is committed by now
    await bench.told_all()
    await bench.worker()
    await bench.judge(most_attempts=1)


async def test_a_close_that_is_canceled_leaves_nothing_behind(bench: Bench) -> None:
    """At random moments. Other workers finish its runs."""
    dice = random.Random(71)
    for _ in range(6):
        runtime = bench.runtime(at_once=5, grace=0.2)
        await runtime.open()
        await bench.dispatch_many(10, Work(seconds=0.1))
        closing = asyncio.ensure_future(runtime.close())
        await asyncio.sleep(dice.uniform(0, 0.4))
        closing.cancel()
        with suppress(asyncio.CancelledError):
            await closing
    await bench.worker(at_once=20)
    await bench.judge()
