"""Jobs and a raw AMQP client for the tests of published jobs."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager, nullcontext
from typing import Any

from aiormq.abc import AbstractChannel, DeliveredMessage
from pamqp.commands import Basic
from pydantic import BaseModel, Field, SecretStr, field_serializer

import actorjobs as aj
from actorjobs._brokers.rabbitmq import Declarer, Topology, connect_first, parse_broker_url
from tests.brokers.pools import Latch, notifier_of, wait
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

SECRET = "s3cr3t-w0rd"


@aj.job("external:echo", queue="work", routing_keys=["external:old-echo"], priority=2, retry=aj.Retry(1))
async def echo(text: str) -> str:
    if text == "fail":
        raise RuntimeError("failed on request")
    return text


class Login(BaseModel):
    user_name: str = Field(alias="userName")
    password: SecretStr

    @field_serializer("password")
    def reveal(self, password: SecretStr) -> str:
        return password.get_secret_value()


@aj.job("external:login", queue="work")
async def login(payload: Login) -> list[object]:
    return [payload.user_name, payload.password.get_secret_value() == SECRET]


class Broker:
    """A namespace with a `work` queue, as a service without actorjobs sees it."""

    def __init__(self, url: str, namespace: str, channel: AbstractChannel, store: str) -> None:
        self.url = url
        self.namespace = namespace
        self.channel = channel
        self.store = store
        self.latch = Latch()
        self.work = Topology(namespace).work_queue("work")
        self.rejected = Topology(namespace).rejected

    def runtime(self, *jobs: Any, **options: Any) -> aj.Runtime:
        defaults: dict[str, Any] = {
            "store": self.store,
            "broker": self.url,
            "namespace": self.namespace,
            "jobs": [echo, login, wait, *jobs],
            "queues": {"work": 5},
            "context": lambda: nullcontext(self.latch),
            "grace": 1,
        }
        return aj.Runtime(**defaults | options)

    def producer(self, **options: Any) -> aj.Producer:
        return aj.Producer(self.url, namespace=self.namespace, **options)

    async def publish(self, job: str | None, payload: Mapping[str, object] | bytes = b"", **properties: Any) -> None:
        """Publish a job message, and wait for its confirmation."""
        body = payload if isinstance(payload, bytes) else json.dumps(payload).encode()
        await self.send(body, Basic.Properties(message_type=job, **properties))

    async def send(self, body: bytes, properties: Basic.Properties) -> None:
        await self.channel.basic_publish(body, routing_key=self.work, properties=properties, mandatory=True)

    async def emit(self, routing_key: str, body: bytes, **properties: Any) -> None:
        """Publish an event to a topic exchange to which the work queue is bound."""
        await self.channel.exchange_declare(self.namespace, exchange_type="topic", auto_delete=True)
        await self.channel.queue_bind(self.work, self.namespace, "#")
        await self.channel.basic_publish(
            body, exchange=self.namespace, routing_key=routing_key, properties=Basic.Properties(**properties)
        )

    async def take(self, queue: str) -> DeliveredMessage:
        """Wait for a message in a RabbitMQ queue, and remove it."""
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while isinstance((message := await self.channel.basic_get(queue)).delivery, Basic.GetEmpty):
                await asyncio.sleep(0.02)
        assert message.delivery_tag is not None
        await self.channel.basic_ack(message.delivery_tag)
        return message

    async def take_reason(self) -> str:
        """Remove the next rejected message, and return the reason for its rejection."""
        return str(get_headers(await self.take(self.rejected))["actorjobs-rejection-reason"])

    async def depth(self, queue: str) -> int:
        return (await self.channel.queue_declare(queue, passive=True)).message_count or 0

    async def wait_for_depth(self, queue: str, messages: int) -> None:
        async def is_reached() -> bool:
            return await self.depth(queue) == messages

        await becomes(is_reached)


@asynccontextmanager
async def open_broker(url: str, namespace: str, store: str) -> AsyncGenerator[Broker]:
    """Declare the `work` queue and the shared queues, and connect a raw client."""
    async with connect_first(parse_broker_url(url), name="test:external") as connection:
        declarer = Declarer(Topology(namespace))
        await declarer.shared(connection)
        await declarer.queue(connection, "work")
        yield Broker(url, namespace, await connection.channel(confirms=True), store)


def get_headers(message: DeliveredMessage) -> dict[str, Any]:
    return dict(message.header.properties.headers or {})


async def wait_until_recorded(worker: aj.Runtime, messages: int) -> list[aj.types.Run]:
    """Wait until the worker has recorded this many job messages, and return all runs."""
    await until(lambda: sum(notifier_of(worker).stats.external_jobs.values()) >= messages)
    assert notifier_of(worker).stats.external_jobs["recorded"] == messages
    return list(await worker.runs.list(limit=1000))


async def wait_until_finished(worker: aj.Runtime, messages: int) -> list[aj.types.Run]:
    """Wait until the worker has recorded this many job messages and finished all runs."""
    runs = await wait_until_recorded(worker, messages)
    return [await worker.runs.wait(run.id, timeout=TIMEOUT_SECONDS) for run in runs]
