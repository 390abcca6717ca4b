"""Events that share an ID become one run only if they are the same event."""

from __future__ import annotations

from typing import Any
from uuid import uuid4

import pytest
from pamqp.commands import Basic

import actorjobs as aj
from tests.runtime.external.support import Broker, wait_until_finished, wait_until_recorded

BODY = b'{"text": "a"}'


@aj.job("external:notify", queue="work", routing_keys=["notify.#"], retry=aj.Retry(1))
async def notify(text: str) -> None:
    if text == "fail":
        raise RuntimeError("failed on request")


@aj.job("external:refresh", queue="work", routing_keys=["refresh.#"], unique=aj.Unique(["text"]))
async def refresh(text: str) -> None: ...


@pytest.mark.parametrize("properties", [{"message_id": "7"}, {"headers": {"actorjobs-run-id": str(uuid4())}}])
async def test_other_routing_key_is_a_conflict(broker: Broker, any_url: str, properties: dict[str, Any]) -> None:
    for key in ("notify.email", "notify.sms"):  # Both are recorded in one group.
        await broker.emit(key, BODY, **properties)
    async with broker.runtime(notify, store=any_url) as worker:
        reason = await broker.take_reason()
        assert reason.startswith("IdempotencyConflict")
        assert "different routing key" in reason
        [run] = await worker.runs.list()
    assert run.meta["routing_key"] in ("notify.email", "notify.sms")


async def test_redelivery_and_other_tenant_are_no_conflict(broker: Broker) -> None:
    async with broker.runtime(notify) as worker:
        for _ in range(2):
            await broker.emit("notify.email", BODY, message_id="7", headers={"tenant": "acme"})
        await wait_until_recorded(worker, 2)
        await broker.publish(notify.name, BODY, message_id="7", headers={"tenant": "acme"})
        await broker.emit("notify.sms", BODY, message_id="7", headers={"tenant": "globex"})
        assert sorted(str(run.tenant) for run in await wait_until_recorded(worker, 4)) == ["acme", "globex"]


async def test_event_that_returns_under_another_key_is_a_duplicate(broker: Broker) -> None:
    retry = f"{broker.namespace}.retry"
    arguments: Any = {
        "x-message-ttl": 0,
        "x-dead-letter-exchange": broker.namespace,
        "x-dead-letter-routing-key": "notify.retry",
    }
    await broker.channel.queue_declare(retry, exclusive=True, arguments=arguments)
    await broker.channel.exchange_declare(retry, exchange_type="fanout", auto_delete=True)
    await broker.channel.queue_bind(retry, retry)

    async def send_through_retry_queue(key: str) -> None:
        properties = Basic.Properties(message_id="7")
        await broker.channel.basic_publish(BODY, exchange=retry, routing_key=key, properties=properties)

    async with broker.runtime(notify) as worker:
        await broker.emit("notify.email", BODY, message_id="7")
        await wait_until_recorded(worker, 1)
        await send_through_retry_queue("notify.email")
        assert len(await wait_until_recorded(worker, 2)) == 1
        await send_through_retry_queue("notify.sms")
        assert "different routing key" in await broker.take_reason()


async def test_conflict_outlasts_a_replay(broker: Broker) -> None:
    async with broker.runtime(notify) as worker:
        await broker.emit("notify.email", b'{"text": "fail"}', message_id="7")
        [run] = await wait_until_finished(worker, 1)
        await worker.runs.replay(run.id)
        await broker.emit("notify.email", b'{"text": "fail"}', message_id="7")
        assert len(await wait_until_recorded(worker, 2)) == 2
        await broker.emit("notify.sms", b'{"text": "fail"}', message_id="7")
        assert "different routing key" in await broker.take_reason()


async def test_unique_job_still_merges_events_with_their_own_ids(broker: Broker) -> None:
    async with broker.runtime(refresh) as worker:
        for key in ("refresh.price", "refresh.stock"):
            await broker.emit(key, BODY, message_id=key, headers={"actorjobs-delay": 3600})
        assert len(await wait_until_recorded(worker, 2)) == 1
