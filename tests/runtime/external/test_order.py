"""One worker with one actor performs published jobs in delivery order."""

from __future__ import annotations

import asyncio
import math
from contextlib import AsyncExitStack
from random import Random

import pytest

import actorjobs as aj
from actorjobs._brokers.rabbitmq import depth, notifier
from tests.brokers.pools import notifier_of
from tests.runtime.external.support import Broker, echo
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

COUNT = 120


@pytest.mark.parametrize("is_backlog", [True, False], ids=["backlog", "live"])
async def test_messages_with_and_without_keys_start_in_delivery_order(
    broker: Broker, every_url: str, is_backlog: bool
) -> None:
    started: list[int] = []

    @aj.job("order:rate", queue="work", routing_keys=["game.ended"])
    async def rate(game: int) -> None:
        started.append(game)

    async def publish() -> None:
        random = Random(0)
        for game in range(COUNT):
            message_id = random.choice([None, random.randbytes(8).hex()])
            await broker.emit("game.ended", b'{"game": %d}' % game, message_id=message_id)

    if is_backlog:
        await publish()
    async with broker.runtime(rate, store=every_url, queues={"work": 1}):
        if not is_backlog:
            await publish()
        await until(lambda: len(started) == COUNT)
    assert started == list(range(COUNT))


@pytest.mark.long
async def test_events_keep_their_order_through_deploys_while_the_leader_scans(
    broker: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The test triggers the scans itself, because a worker that starts during one may receive the first event late.
    monkeypatch.setattr(depth, "INTERVAL", math.inf)
    for name in ("DEPTH_TIMEOUT", "FLUSH_TIMEOUT", "RELEASE_TIMEOUT"):
        monkeypatch.setattr(notifier, name, TIMEOUT_SECONDS)
    started: list[int] = []
    published: list[int] = []

    @aj.job("order:receive", queue="work", routing_keys=["balance.changed"])
    async def receive(version: int) -> None:
        started.append(version)

    async def publish(events: int) -> None:
        for _ in range(events):
            version = len(published)
            # On RabbitMQ 4.3, an event without a priority would overtake the notification.
            await broker.emit("balance.changed", b'{"version": %d}' % version, priority=0)
            published.append(version)

    async def scan() -> None:
        await notifier_of(leader)._reconciler._reconcile_unconsumed(["other"])

    async def is_unused_after_scan() -> bool:
        await scan()  # The previous worker may have left notifications.
        declared = await broker.channel.queue_declare(broker.work, passive=True)
        return (declared.message_count, declared.consumer_count) == (0, 0)

    async def is_all_performed() -> bool:
        return (await leader.runs.counts()).states.get(aj.RunState.SUCCEEDED) == len(published)

    leader = broker.runtime(receive, queues={"work": 1, "other": 1})
    async with AsyncExitStack() as stack:
        await leader.open(only={"other": None})
        stack.push_async_callback(leader.close)
        await until(notifier_of(leader).listener.is_leader)
        # A nack keeps the order of only 32 messages, so some backlogs are larger.
        for backlog in (1, 2, 20, 33, 80) * 2:
            await becomes(is_unused_after_scan)
            canceled = await leader.dispatch(echo.envelope("canceled"))
            await broker.wait_for_depth(broker.work, 1)
            await canceled.cancel()
            await publish(1)
            await asyncio.gather(scan(), publish(backlog - 1))
            await scan()
            await broker.wait_for_depth(broker.work, backlog)  # The scan has removed the notification.

            async with broker.runtime(receive, queues={"work": 1}):
                await publish(5)
                await becomes(is_all_performed)
                await scan()
            assert started == published
