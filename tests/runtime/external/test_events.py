"""Events from publishers that know nothing about actorjobs become runs."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from itertools import product
from typing import Any
from uuid import uuid4

import pika
import pytest
from aiormq.abc import DeliveredMessage
from pamqp.commands import Basic
from pydantic import RootModel

import actorjobs as aj
from actorjobs._brokers.rabbitmq import Topology
from actorjobs._jobs.subscriptions import is_pattern, matches_topic
from tests.brokers.pools import notifier_of
from tests.runtime.external.support import Broker, echo, get_headers, wait_until_finished, wait_until_recorded
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

BODY = b'{"text": "a"}'


@aj.job("order.created", queue="work", routing_keys=["order.placed"])
async def created(text: str) -> None: ...


@aj.job("external:ping", queue="work")
def ping() -> str:
    return "pong"


@aj.job("external:items", queue="work")
async def items(payload: RootModel[list[int] | None]) -> str:
    return repr(payload.root)


@aj.job("external:audit", queue="work", routing_keys=["#"])
async def audit(ctx: aj.JobContext, text: str) -> dict[str, Any]:
    return ctx.meta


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


async def test_patterns_match_the_same_keys_as_a_topic_exchange(broker: Broker) -> None:
    def generate(words: list[str], max_length: int) -> list[str]:
        return [".".join(key) for length in range(1, max_length + 1) for key in product(words, repeat=length)]

    patterns = [*filter(is_pattern, generate(["a", "", "*", "#"], 3)), "#.a.#.b", "*.#.*.a", "a*.#", "#.A", "é.*"]
    patterns.remove("#.#.#")  # RabbitMQ 4.3 refuses a binding with more than two `#`.
    keys = sorted({*generate(["a", "b", ""], 4), *generate(["a", "*", "#", "a*", "A", "é"], 2)})
    channel = broker.channel
    await channel.exchange_declare(broker.namespace, exchange_type="topic", auto_delete=True)
    queues = {pattern: (await channel.queue_declare(exclusive=True)).queue or "" for pattern in patterns}
    for pattern, queue in queues.items():
        await channel.queue_bind(queue, broker.namespace, pattern)
    for key in keys:
        await channel.basic_publish(b"", exchange=broker.namespace, routing_key=key)

    routed: dict[str, list[str | None]] = {}
    for pattern, queue in queues.items():
        count = await broker.depth(queue)
        deliveries = asyncio.Queue[DeliveredMessage]()
        await channel.basic_consume(queue, deliveries.put, no_ack=True)
        routed[pattern] = [(await deliveries.get()).routing_key for _ in range(count)]
    assert routed == {pattern: [key for key in keys if matches_topic(pattern, key)] for pattern in patterns}


@pytest.mark.parametrize("kind", ["fanout", "headers"])
async def test_exchange_without_routing_keys_can_be_consumed(broker: Broker, kind: str) -> None:
    exchange = f"{broker.namespace}.{kind}"
    await broker.channel.exchange_declare(exchange, exchange_type=kind, auto_delete=True)
    await broker.channel.queue_bind(broker.work, exchange, "", arguments={"tenant": "acme"})
    await broker.channel.basic_publish(BODY, exchange=exchange, properties=Basic.Properties(headers={"tenant": "acme"}))
    async with broker.runtime(audit, queues={"work": aj.Queue(external_jobs=[audit.name])}) as worker:
        [run] = await wait_until_finished(worker, 1)
    assert (run.job, run.tenant, run.result) == (audit.name, "acme", {"routing_key": ""})


async def test_every_run_from_an_exchange_has_its_routing_key(broker: Broker) -> None:
    producer_headers = {"actorjobs-options": '{"meta": {"release": 7}}'}
    await broker.emit("order.placed", BODY, message_id="exact")
    await broker.emit("order.7", BODY, message_id="pattern", message_type="Unknown")
    await broker.emit("a\0b", BODY, message_id="header", headers={"actorjobs-job": "undeployed"})
    await broker.emit("forwarded", BODY, message_id="producer", message_type=echo.name, headers=producer_headers)
    await broker.publish(echo.name, BODY, message_id="direct")
    async with broker.runtime(created, audit) as worker:
        await wait_until_recorded(worker, 5)
        await broker.emit("a\0b", BODY, message_id="header", headers={"actorjobs-job": "undeployed"})  # A duplicate.
        runs = await wait_until_recorded(worker, 6)
    assert {run.idempotency_key: (run.job, run.meta) for run in runs} == {
        "exact": (created.name, {"routing_key": "order.placed"}),
        "pattern": (audit.name, {"routing_key": "order.7"}),
        "header": ("undeployed", {"routing_key": r"a\x00b"}),
        "producer": (echo.name, {"release": 7, "routing_key": "forwarded"}),
        "direct": (echo.name, {}),
    }


async def test_pattern_ignores_notifications_and_messages_without_a_bound_exchange(broker: Broker) -> None:
    exchange, routing_key = Topology(broker.namespace).route("work", 1)
    async with broker.runtime(audit) as worker:
        delayed = await echo.options(delay=0.5).dispatch("a")
        await broker.publish(None, BODY)
        assert "got neither" in await broker.take_reason()
        await broker.channel.basic_publish(BODY, exchange=exchange, routing_key=routing_key)
        assert "got neither" in await broker.take_reason()
        await broker.emit("order.7", BODY, message_type="actorjobs.notification")
        assert "reserved" in await broker.take_reason()
        await delayed.result(timeout=TIMEOUT_SECONDS)
        assert [run.id for run in await worker.runs.list()] == [delayed.id]


async def test_ambiguous_federated_event_can_be_republished(broker: Broker) -> None:
    async def handle(text: str) -> None: ...

    orders = aj.job("orders", queue="work", routing_keys=["order.*"])(handle)
    news = aj.job("news", queue="work", routing_keys=["*.new"])(handle)
    await broker.publish(None, BODY, headers={"x-original-exchange": "shop", "x-original-routing-key": "order.new"})
    async with broker.runtime(orders, news) as worker:
        message = await broker.take(broker.rejected)
        await until(lambda: notifier_of(worker).stats.external_jobs["rejected"])
    headers = get_headers(message)
    assert "['news', 'orders']" in headers["actorjobs-rejection-reason"]
    assert (headers["actorjobs-original-exchange"], headers["actorjobs-original-routing-key"]) == ("shop", "order.new")
    await broker.send(message.body, message.header.properties)
    async with broker.runtime(orders) as worker:
        [run] = await wait_until_finished(worker, 1)
    assert (run.job, run.meta) == (orders.name, {"routing_key": "order.new"})
