"""A job message's body can start with a byte order mark."""

from __future__ import annotations

from tests.runtime.external.support import Broker, wait_until_finished


async def test_byte_order_mark_is_ignored(broker: Broker) -> None:
    await broker.publish("external:echo", '{"text": "René"}'.encode("utf-8-sig"))
    async with broker.runtime() as runtime:
        [run] = await wait_until_finished(runtime, 1)
    assert run.payload["text"] == "René"
