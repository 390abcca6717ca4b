"""The size limit for compressed messages."""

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
from actorjobs.integrations.celery._transport.compression import MAX_BODY_BYTES, decompress
from tests.support.waiting import until


@pytest.mark.slow
@pytest.mark.parametrize("name", encoders())
def test_every_kombu_codec_is_decompressed_up_to_the_limit(name: str) -> None:
    def compressed(size: int) -> Any:
        return compress(bytes(size), name)[0]

    assert decompress(compressed(MAX_BODY_BYTES), name) == bytes(MAX_BODY_BYTES)
    with pytest.raises(aj.PayloadInvalid, match="exceeds 8 MiB"):
        decompress(compressed(MAX_BODY_BYTES + 1), name)
    for corrupt in (compressed(1000)[:-2], b"\xff" * 50):
        with pytest.raises(aj.PayloadInvalid, match=f"Cannot decompress the message as {name!r}"):
            decompress(corrupt, name)


def test_rejects_unknown_compression() -> None:
    with pytest.raises(aj.PayloadInvalid, match="Use gzip"):
        decompress(b"", "application/x-custom")


@pytest.mark.parametrize("broker", ["rabbitmq", "valkey"])
async def test_decompression_bomb_is_rejected_with_one_log_line(
    request: pytest.FixtureRequest, broker: str, sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    url = request.getfixturevalue(f"{broker}_server")
    name = f"compressed-{uuid4().hex[:12]}"
    received: list[str] = []
    size = 10 * MAX_BODY_BYTES
    bodies = [compress(json.dumps([[text], {}, {}]), "gzip")[0] for text in ("0" * size, "small")]
    assert len(bodies[0]) * 1000 < size

    @aj.job("shop.take")
    async def take(text: str) -> None:
        received.append(text)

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
                    properties: dict[str, Any] = {"content_type": "application/json", "content_encoding": "utf-8"}
                    Producer(channel).publish(body, routing_key=name, headers=headers, **properties)
                await until(lambda: received and lines())
            assert await requeue_rejected([name], url=url) == {name: 1}
            assert tracemalloc.get_traced_memory()[1] < size / 2
            [line] = lines()
            assert "exceeds 8 MiB" in line
            assert received == ["small"]
            # Read the message the way a Celery worker would.
            requeued: Any = Queue(name, channel=channel, no_declare=True).get(no_ack=True)
            assert (requeued.headers["compression"], len(requeued.payload[0][0])) == ("application/x-gzip", size)
        finally:
            tracemalloc.stop()
            for queue in (name, f"{name}.rejected"):
                channel.queue_delete(queue)
