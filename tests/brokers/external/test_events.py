"""Events from publishers that know nothing about actorjobs become runs."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from typing import Any
from uuid import uuid4

import pika
import pytest
from pydantic import RootModel

import actorjobs as aj
from tests.brokers.external.support import Broker, echo, get_headers, wait_until_finished, wait_until_recorded
from tests.brokers.pools import notifier_of
from tests.support.waiting import becomes, until

BODY = b'{"text": "a"}'


@aj.job("order.created", queue="work", routing_keys=["order.placed"])
async def created(text: str) -> None: ...


@aj.job("external:ping", queue="work")
def ping() -> str:
    return "pong"


@aj.job("external:items", queue="work")
async def items(payload: RootModel[list[int] | None]) -> str:
    return repr(payload.root)


async def test_foreign_headers_do_not_control_a_run(broker: Broker) -> None:
    headers = {
        "job": created.name,
        "run_id": str(uuid4()),
        "idempotency-key": "shared",
        "version": "2.1",
        "delay": 5000,
        **dict.fromkeys(("run-at", "expires-in", "published-at", "options"), "soon"),
        "tenant": "acme",
    }
    async with broker.runtime(created) as worker:
        for text in "abc":
            await broker.publish(echo.name, {"text": text}, headers=headers)
        runs = await wait_until_finished(worker, 3)
    assert {run.result: run.tenant for run in runs} == dict.fromkeys("abc", "acme")


@pytest.mark.filterwarnings("ignore:BlockingConnection is deprecated")
async def test_fields_that_the_driver_cannot_decode_are_tolerated(broker: Broker) -> None:
    key = "café".encode("latin-1")

    def publish() -> None:
        properties = pika.BasicProperties(type=echo.name, timestamp=1_800_000_000 * 10**9, message_id=key * 60)
        with pika.BlockingConnection(pika.URLParameters(broker.url)) as connection:
            channel = connection.channel()
            channel.confirm_delivery()
            channel.basic_publish(broker.namespace, key, BODY, properties)

    await broker.emit(echo.name, BODY)
    await asyncio.to_thread(publish)
    async with broker.runtime() as worker:
        assert [run.result for run in await wait_until_finished(worker, 2)] == ["a", "a"]


async def test_versioned_empty_list_can_precede_its_job(broker: Broker) -> None:
    await broker.publish(ping.name, b"[]", headers={"actorjobs-version": 1})
    async with broker.runtime() as worker:
        await wait_until_recorded(worker, 1)
    async with broker.runtime(ping) as worker:
        assert [run.result for run in await wait_until_finished(worker, 0)] == ["pong"]


@pytest.mark.parametrize("one_runtime", [True, False])
async def test_two_subscribers_both_receive_an_event(broker: Broker, one_runtime: bool) -> None:
    async def handle(text: str) -> None: ...

    confirm = aj.job("orders:confirm", queue="work", routing_keys=["OrderCreated"])(handle)
    reserve = aj.job("stock:reserve", queue="b", routing_keys=["OrderCreated"])(handle)
    async with AsyncExitStack() as stack:
        for jobs in [[confirm, reserve]] if one_runtime else [[confirm], [reserve]]:
            worker = await stack.enter_async_context(broker.runtime(jobs=jobs, queues={}))
        await broker.channel.exchange_declare(broker.namespace, exchange_type="topic", auto_delete=True)
        await broker.channel.queue_bind(broker.work.removesuffix("work") + "b", broker.namespace, "#")
        await broker.emit("OrderCreated", BODY, message_id="event-1")

        async def have_succeeded() -> bool:
            return {run.job for run in await worker.runs.list(state="succeeded")} == {confirm.name, reserve.name}

        await becomes(have_succeeded)


async def test_run_is_never_stored_under_a_routing_key(broker: Broker) -> None:
    @aj.job("stock:reserve", queue="b", routing_keys=["order.paid"])
    async def reserve(text: str) -> None: ...

    async with broker.runtime(created, reserve):
        await broker.publish("order.paid", BODY)
        assert "routing_keys of a job on queue 'b'" in await broker.take_reason()
        await broker.publish(None, BODY, headers={"actorjobs-job": "order.placed"})
        assert "Expected the name of a job" in await broker.take_reason()


async def test_job_name_precedence(broker: Broker) -> None:
    cases: list[tuple[dict[str, Any], str | None, str, str]] = [
        ({"actorjobs-job": echo.name}, created.name, created.name, echo.name),
        ({"actorjobs-job": "undeployed"}, created.name, created.name, "undeployed"),
        ({"actorjobs-options": "{}"}, "undeployed", created.name, "undeployed"),
        ({}, "external:old-echo", created.name, echo.name),
        ({}, None, created.name, created.name),
        ({}, "event", "order.placed", created.name),
        ({}, "Shop.Events.OrderCreated, Shop", created.name, created.name),
        ({}, "undeployed", "order.shipped", "undeployed"),
    ]
    async with broker.runtime(created) as worker:
        for number, (headers, kind, routing_key, _) in enumerate(cases):
            await broker.emit(routing_key, BODY, message_type=kind, message_id=str(number), headers=headers)
        runs = await wait_until_recorded(worker, len(cases))
    assert {run.idempotency_key: run.job for run in runs} == {str(n): case[-1] for n, case in enumerate(cases)}


async def test_queue_name_is_not_a_routing_key(broker: Broker) -> None:
    @aj.job(broker.work, queue="work")
    async def namesake() -> None: ...

    async with broker.runtime(namesake):
        await broker.publish(None)
        assert "got neither" in await broker.take_reason()


async def test_restrictions_apply_to_a_job_that_a_routing_key_names(broker: Broker) -> None:
    async with broker.runtime(created, queues={"work": aj.Queue(external_jobs=["event"])}):
        await broker.emit(created.name, BODY, message_type="event")
        assert "does not accept job 'order.created'" in await broker.take_reason()


async def test_rejected_event_keeps_its_route_when_it_is_republished(broker: Broker) -> None:
    await broker.emit(created.name, BODY)
    for _ in range(2):
        async with broker.runtime() as worker:
            message = await broker.take(broker.rejected)
            await until(lambda: notifier_of(worker).stats.external_jobs["rejected"])
        headers = get_headers(message)
        assert headers["actorjobs-original-exchange"] == broker.namespace
        assert headers["actorjobs-original-routing-key"] == created.name
        assert "names no registered job" in headers["actorjobs-rejection-reason"]
        await broker.send(message.body, message.header.properties)
    async with broker.runtime(created) as worker:
        [run] = await wait_until_finished(worker, 1)
    assert (run.job, run.state) == (created.name, aj.RunState.SUCCEEDED)


@pytest.mark.parametrize("is_deployed", [True, False])
async def test_empty_list_and_null_mean_no_arguments(broker: Broker, is_deployed: bool) -> None:
    async def publish() -> None:
        for job in (ping, items, echo):
            for body in (b" [ ] ", b"null"):
                await broker.publish(job.name, body, message_id=body.hex())

    async with broker.runtime(*((ping, items) if is_deployed else ())) as worker:
        await publish()
        await wait_until_recorded(worker, 6)
    async with broker.runtime(ping, items) as worker:
        await publish()  # These are duplicates.
        runs = await wait_until_finished(worker, 6)
    assert sorted(run.result or run.state.value for run in runs) == [
        "None",
        "[]",
        *["dead_lettered"] * 2,
        *["pong"] * 2,
    ]
