"""Consuming Celery's queues when the store, the queue or the connection fails."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Any
from uuid import uuid4

import pytest
from kombu import Connection, Producer, Queue

from actorjobs.errors import BrokerUnavailable, StoreUnavailable
from actorjobs.integrations.celery._transport import redis as redis_lists
from actorjobs.integrations.celery._transport.consumer import BridgeConsumer, Take
from tests.support.waiting import TIMEOUT_SECONDS, until

BROKERS = pytest.mark.parametrize("broker", ["rabbitmq", "valkey"])


@pytest.fixture
def queue(request: pytest.FixtureRequest, broker: str) -> Iterator[Any]:
    """Yield a queue that has not been declared yet."""
    with Connection(request.getfixturevalue(f"{broker}_server")) as connection:
        queue: Any = Queue(f"consumer-{uuid4().hex[:12]}", channel=connection.default_channel, durable=True)
        yield queue
        for name in (queue.name, f"{queue.name}.rejected"):
            connection.default_channel.queue_delete(name)


def make_consumer(queue: Any, take: Take) -> BridgeConsumer:
    return BridgeConsumer(queue.channel.connection.client, queues=[queue.name], take=take, prefetch=2)


def publish(queue: Any, *bodies: str) -> None:
    queue.queue_declare()
    for body in bodies:
        Producer(queue.channel).publish(body, routing_key=queue.name)


def count_messages(queue: Any) -> int:
    return int(queue.queue_declare().message_count)


@BROKERS
async def test_message_is_retried_while_the_store_is_unavailable(queue: Any) -> None:
    deliveries: list[Any] = []

    async def take(message: Any) -> None:
        deliveries.append(message.payload)
        if len(deliveries) == 1:
            raise StoreUnavailable("The store is unavailable.")

    publish(queue, "one")
    consumer = make_consumer(queue, take)
    await consumer.open()
    await until(lambda: len(deliveries) == 2)
    await consumer.close()
    assert deliveries == ["one", "one"]
    assert count_messages(queue) == 0


async def test_queue_is_consumed_once_created_and_again_after_deletion(queue: Any) -> None:
    received: list[Any] = []

    async def take(message: Any) -> None:
        received.append(message.payload)

    consumer = make_consumer(queue, take)
    await consumer.open()
    publish(queue, "one")
    await until(lambda: received == ["one"])
    queue.delete()
    publish(queue, "two")
    await until(lambda: received == ["one", "two"])
    await consumer.close()


@BROKERS
async def test_close_finishes_in_flight_messages_and_requeues_the_others(queue: Any) -> None:
    started = asyncio.Event()
    release = asyncio.Event()
    finished: list[Any] = []

    async def take(message: Any) -> None:
        started.set()
        await release.wait()
        finished.append(message.payload)

    publish(queue, "1", "2", "3", "4")
    consumer = make_consumer(queue, take)
    await consumer.open()
    await started.wait()
    closing = asyncio.create_task(consumer.close())
    await asyncio.sleep(0)
    release.set()
    await closing
    assert count_messages(queue) == 4 - len(finished)
    assert 1 <= len(finished) <= 2


@pytest.mark.parametrize("broker", ["valkey"])
@pytest.mark.parametrize("waits", [False, True])
async def test_redis_redelivers_a_message_that_never_reached_its_consumer(
    queue: Any, valkey_server: str, waits: bool
) -> None:
    received: list[Any] = []

    async def take(message: Any) -> None:
        received.append(message.payload)

    def die(_message: Any) -> None:
        raise SystemError

    options = {name: f"{queue.name}.{name}" for name in ("unacked_key", "unacked_index_key", "unacked_mutex_key")}
    with Connection(valkey_server, transport_options=options) as connection:
        channel: Any = connection.default_channel
        channel.basic_qos(prefetch_count=1)
        channel.connection._callbacks[queue.name] = die
        asyncio.get_running_loop().call_later(0.5, publish, queue, "one") if waits else publish(queue, "one")
        with pytest.raises(SystemError):
            await asyncio.to_thread(redis_lists.receive, {queue.name: channel}, TIMEOUT_SECONDS, "me")
    other = Connection(valkey_server, transport_options={**options, "visibility_timeout": 0.001})
    consumer = BridgeConsumer(other, queues=[queue.name], take=take, prefetch=1)
    await consumer.open()
    await until(lambda: "one" in received)
    await consumer.close()


@pytest.mark.parametrize("broker", ["valkey"])
async def test_redis_keeps_a_message_that_arrives_during_a_disconnect(queue: Any, valkey_server: str) -> None:
    client = queue.channel.client
    with Connection(valkey_server) as connection:
        channel: Any = connection.default_channel
        channel.basic_qos(prefetch_count=1)
        with channel.conn_or_acquire() as blocked_client:
            client_id = str(blocked_client.client_id())
        receive = asyncio.to_thread(redis_lists.receive, {queue.name: channel}, TIMEOUT_SECONDS, "me")
        receiving = asyncio.create_task(receive)
        await until(lambda: "b" in client.client_list(client_id=[client_id])[0]["flags"])  # "b" is blocked.
        client.pipeline(transaction=False).lpush(queue.name, "one").client_kill_filter(_id=client_id).execute()
        await asyncio.gather(receiving, return_exceptions=True)
    assert client.lrange(queue.name, 0, -1) == [b"one"]


@pytest.mark.parametrize("broker", ["valkey"])
async def test_redis_quarantines_unreadable_messages(queue: Any) -> None:
    received: list[Any] = []

    async def take(message: Any) -> None:
        received.append(message.payload)

    queue.channel.client.lpush(queue.name, "hello")
    publish(queue, "one")
    consumer = make_consumer(queue, take)
    await consumer.open()
    await until(lambda: received == ["one"])
    await consumer.close()
    assert queue.channel.client.rpop(f"{queue.name}.unreadable") == b"hello"


async def test_wrong_password_fails_without_retrying(rabbitmq_server: str) -> None:
    async def take(message: Any) -> None: ...

    host = rabbitmq_server.rpartition("@")[2]
    consumer = BridgeConsumer(Connection(f"amqp://stranger:wrong@{host}"), queues=["celery"], take=take, prefetch=1)
    with pytest.raises(BrokerUnavailable, match="denied access"):
        await consumer.open()
    assert not [thread for thread in threading.enumerate() if thread.name == "actorjobs-celery"]
