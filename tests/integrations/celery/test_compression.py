"""A compressed message is unpacked only up to a limit."""

from __future__ import annotations

import json
import tracemalloc
from typing import Any
from uuid import uuid4

import pytest
from kombu import Connection, Producer, Queue
from kombu.compression import compress, encoders

import actorjobs as aj
from actorjobs.integrations.celery import CeleryBridge, requeue_rejected
from actorjobs.integrations.celery._transport.compression import MOST_BYTES, unpacked
from tests.support.waiting import until


@pytest.mark.parametrize("name", encoders())
def test_each_compression_of_kombu_is_unpacked_up_to_the_limit(name: str) -> None:
    def packed(size: int) -> Any:
        return compress(bytes(size), name)[0]

    assert unpacked(packed(MOST_BYTES), name) == bytes(MOST_BYTES)
    with pytest.raises(aj.PayloadInvalid, match="more than 2 MiB"):
        unpacked(packed(MOST_BYTES + 1), name)
    for corrupt in (packed(1000)[:-2], b"\xff" * 50):
        with pytest.raises(aj.PayloadInvalid, match="cannot be unpacked"):
            unpacked(corrupt, name)


def test_an_unknown_compression_is_refused() -> None:
    with pytest.raises(aj.PayloadInvalid, match="use gzip"):
        unpacked(b"", "application/x-own")


@pytest.mark.parametrize("broker", ["rabbitmq", "valkey"])
async def test_a_message_that_grows_a_thousandfold_is_refused_with_one_line(
    request: pytest.FixtureRequest, broker: str, sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    url, name, taken = request.getfixturevalue(f"{broker}_server"), f"packed-{uuid4().hex[:12]}", list[str]()
    size = 10 * MOST_BYTES
    bodies = [compress(json.dumps([[text], {}, {}]), "gzip")[0] for text in ("0" * size, "small")]
    assert len(bodies[0]) * 1000 < size

    @aj.job("shop.take")
    async def take(text: str) -> None:
        taken.append(text)

    def lines() -> list[str]:
        return [record.getMessage() for record in caplog.records if record.name == "actorjobs.broker"]

    with Connection(url) as connection:
        channel: Any = connection.default_channel
        channel.queue_declare(name, durable=True, auto_delete=False)
        try:
            async with (
                aj.Runtime(jobs=[take], store=sqlite_url) as runtime,
                CeleryBridge(runtime, queues=[name], url=url),
            ):
                tracemalloc.start()
                for body in bodies:
                    headers = {"task": "shop.take", "id": uuid4().hex, "compression": "application/x-gzip"}
                    kind: dict[str, Any] = {"content_type": "application/json", "content_encoding": "utf-8"}
                    Producer(channel).publish(body, routing_key=name, headers=headers, **kind)
                await until(lambda: taken and lines())
            assert await requeue_rejected([name], url=url) == {name: 1}
            assert tracemalloc.get_traced_memory()[1] < size / 2
            [line] = lines()
            assert "more than 2 MiB" in line
            assert taken == ["small"]
            back: Any = Queue(name, channel=channel, no_declare=True).get(no_ack=True)  # as Celery's workers read it
            assert (back.headers["compression"], len(back.payload[0][0])) == ("application/x-gzip", size)
        finally:
            tracemalloc.stop()
            for one in (name, f"{name}.refused"):
                channel.queue_delete(one)
