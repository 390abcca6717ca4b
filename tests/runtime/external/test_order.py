"""One worker with one actor performs published jobs in delivery order."""

from __future__ import annotations

from random import Random

import pytest

import actorjobs as aj
from tests.runtime.external.support import Broker
from tests.support.waiting import until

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
