"""Celery's queues: what happens to their messages when something is missing."""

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
    """A queue that is not there yet."""
    with Connection(request.getfixturevalue(f"{broker}_server")) as connection:
        queue: Any = Queue(f"intake-{uuid4().hex[:12]}", channel=connection.default_channel, durable=True)
        yield queue
        for name in (queue.name, f"{queue.name}.refused"):
            connection.default_channel.queue_delete(name)


def consuming(queue: Any, take: Take) -> BridgeConsumer:
    return BridgeConsumer(queue.channel.connection.client, queues=[queue.name], take=take, prefetch=2)


def publish(queue: Any, *bodies: str) -> None:
    queue.queue_declare()
    for body in bodies:
        Producer(queue.channel).publish(body, routing_key=queue.name)


def left_in(queue: Any) -> int:
    return int(queue.queue_declare().message_count)


@BROKERS
async def test_a_message_waits_in_the_process_while_the_store_is_away(queue: Any) -> None:
    tries: list[Any] = []

    async def take(message: Any) -> None:
        tries.append(message.payload)
        if len(tries) == 1:
            raise StoreUnavailable("it does not answer")

    publish(queue, "one")
    intake = consuming(queue, take)
    await intake.open()
    await until(lambda: len(tries) == 2)
    await intake.close()
    assert tries == ["one", "one"]
    assert left_in(queue) == 0


async def test_a_queue_is_consumed_once_it_is_there_and_again_after_it_was_deleted(queue: Any) -> None:
    taken: list[Any] = []

    async def take(message: Any) -> None:
        taken.append(message.payload)

    intake = consuming(queue, take)
    await intake.open()
    publish(queue, "one")
    await until(lambda: taken == ["one"])
    queue.delete()
    publish(queue, "two")
    await until(lambda: taken == ["one", "two"])
    await intake.close()


@BROKERS
async def test_at_the_end_messages_in_hand_are_finished_and_the_others_return(queue: Any) -> None:
    begun, may_end = asyncio.Event(), asyncio.Event()
    finished: list[Any] = []

    async def take(message: Any) -> None:
        begun.set()
        await may_end.wait()
        finished.append(message.payload)

    publish(queue, "1", "2", "3", "4")
    intake = consuming(queue, take)
    await intake.open()
    await begun.wait()
    closing = asyncio.create_task(intake.close())
    await asyncio.sleep(0)
    may_end.set()
    await closing
    assert left_in(queue) == 4 - len(finished)
    assert 1 <= len(finished) <= 2


@pytest.mark.parametrize("broker", ["valkey"])
@pytest.mark.parametrize("waits", [False, True])
async def test_on_redis_a_message_that_never_reaches_its_consumer_comes_again(
    queue: Any, valkey_server: str, waits: bool
) -> None:
    taken: list[Any] = []

    async def take(message: Any) -> None:
        taken.append(message.payload)

    def die(_message: Any) -> None:
        raise SystemError

    own = {name: f"{queue.name}.{name}" for name in ("unacked_key", "unacked_index_key", "unacked_mutex_key")}
    with Connection(valkey_server, transport_options=own) as connection:
        channel: Any = connection.default_channel
        channel.basic_qos(prefetch_count=1)
        channel.connection._callbacks[queue.name] = die
        asyncio.get_running_loop().call_later(0.5, publish, queue, "one") if waits else publish(queue, "one")
        with pytest.raises(SystemError):
            await asyncio.to_thread(redis_lists.receive, {queue.name: channel}, TIMEOUT_SECONDS, 0, "me")
    other = Connection(valkey_server, transport_options={**own, "visibility_timeout": 0.001})
    intake = BridgeConsumer(other, queues=[queue.name], take=take, prefetch=1)
    await intake.open()
    await until(lambda: "one" in taken)
    await intake.close()


@pytest.mark.parametrize("broker", ["valkey"])
async def test_on_redis_a_bridge_that_is_cut_off_as_a_message_arrives_leaves_it_in_the_queue(
    queue: Any, valkey_server: str
) -> None:
    client = queue.channel.client
    with Connection(valkey_server) as connection:
        channel: Any = connection.default_channel
        channel.basic_qos(prefetch_count=1)
        with channel.conn_or_acquire() as own:
            number = str(own.client_id())
        receive = asyncio.to_thread(redis_lists.receive, {queue.name: channel}, TIMEOUT_SECONDS, 0, "me")
        receiving = asyncio.create_task(receive)
        await until(lambda: "b" in client.client_list(client_id=[number])[0]["flags"])  # it is blocked
        client.pipeline(transaction=False).lpush(queue.name, "one").client_kill_filter(_id=number).execute()
        await asyncio.gather(receiving, return_exceptions=True)
    assert client.lrange(queue.name, 0, -1) == [b"one"]


@pytest.mark.parametrize("broker", ["valkey"])
async def test_on_redis_what_is_no_message_is_kept_aside(queue: Any) -> None:
    taken: list[Any] = []

    async def take(message: Any) -> None:
        taken.append(message.payload)

    queue.channel.client.lpush(queue.name, "hello")
    publish(queue, "one")
    intake = consuming(queue, take)
    await intake.open()
    await until(lambda: taken == ["one"])
    await intake.close()
    assert queue.channel.client.rpop(f"{queue.name}.unreadable") == b"hello"


async def test_a_wrong_password_is_a_matter_for_people(rabbitmq_server: str) -> None:
    async def take(message: Any) -> None: ...

    host = rabbitmq_server.rpartition("@")[2]
    intake = BridgeConsumer(Connection(f"amqp://stranger:wrong@{host}"), queues=["celery"], take=take, prefetch=1)
    with pytest.raises(BrokerUnavailable, match="refuses this user"):
        await intake.open()
    assert not [one for one in threading.enumerate() if one.name == "actorjobs-celery"]  # it does not go on trying
