"""Tests of the private nodes and the proxy, which other tests rely on."""

from __future__ import annotations

import asyncio
import os
import secrets
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import aio_pika
import aiormq
import pytest
from aio_pika.abc import AbstractChannel, AbstractConnection, AbstractIncomingMessage

from tests.support.rabbitmq.nodes import IS_NEWEST, Cluster, Ctl, Node, NodeError, delete_vhost, fresh_vhost
from tests.support.rabbitmq.proxy import Proxy

pytestmark = pytest.mark.long

SOON = 0.5
"""The time to wait before concluding that an operation is blocked."""
NO_CONNECTION = (OSError, aiormq.AMQPError)


@asynccontextmanager
async def connecting(url: str, *, heartbeat: int = 60) -> AsyncGenerator[AbstractConnection]:
    connection = await aio_pika.connect(f"{url}?heartbeat={heartbeat}", timeout=10)
    try:
        yield connection
    finally:
        try:
            await asyncio.wait_for(connection.close(), 2)
        except (TimeoutError, *NO_CONNECTION):
            pass


@asynccontextmanager
async def channel_to(url: str) -> AsyncGenerator[AbstractChannel]:
    async with connecting(url) as connection:
        yield await connection.channel()


async def put(channel: AbstractChannel, queue: str, body: bytes = b"hello") -> None:
    message = aio_pika.Message(body, delivery_mode=aio_pika.DeliveryMode.PERSISTENT)
    await channel.default_exchange.publish(message, queue)


def new_name() -> str:
    return f"q-{secrets.token_hex(4)}"


async def becomes(condition: Callable[[], Awaitable[bool]], *, within: float = 20) -> None:
    deadline = time.monotonic() + within
    while not await condition():
        assert time.monotonic() < deadline
        await asyncio.sleep(0.1)


# --- the shared server -----------------------------------------------------------------------------------------------


async def test_vhost_accepts_published_messages(vhost: str) -> None:
    async with channel_to(vhost) as channel:
        queue = await channel.declare_queue(exclusive=True)
        await put(channel, queue.name)
        message = await queue.get(timeout=60)
        assert message.body == b"hello"
        await message.ack()


async def test_vhosts_are_isolated_and_can_be_deleted(ctl: Ctl, vhost: str, rabbitmq_url: str) -> None:
    other = await fresh_vhost(ctl, rabbitmq_url)
    async with channel_to(vhost) as channel, channel_to(other) as stranger:
        queue = await channel.declare_queue(new_name(), exclusive=True)
        with pytest.raises(aio_pika.exceptions.ChannelNotFoundEntity):
            await stranger.declare_queue(queue.name, passive=True)
    await delete_vhost(ctl, other)
    assert other.rpartition("/")[2] not in await ctl("list_vhosts")
    assert vhost.rpartition("/")[2] in await ctl("list_vhosts")


# --- the proxy -------------------------------------------------------------------------------------------------------


async def test_proxy_forwards_traffic(proxy: Proxy) -> None:
    async with channel_to(proxy.url) as channel:
        queue = await channel.declare_queue(exclusive=True)
        big = os.urandom(300_000)
        await put(channel, queue.name, big)
        message = await queue.get(timeout=60)
        assert message.body == big
        assert proxy.connections == 1
    await becomes(lambda: _is(lambda: proxy.connections == 0))


async def _is(condition: Callable[[], bool]) -> bool:
    return condition()


@pytest.mark.parametrize("sides", [("to_server",), ("to_client",), ("to_server", "to_client")], ids="+".join)
async def test_black_hole_holds_until_healed(proxy: Proxy, vhost: str, sides: tuple[str, ...]) -> None:
    async with channel_to(proxy.url) as channel, channel_to(vhost) as witness:
        queue = await channel.declare_queue(new_name())
        proxy.black_hole(to_server="to_server" in sides, to_client="to_client" in sides)
        publishing = asyncio.create_task(put(channel, queue.name))
        await asyncio.sleep(SOON)
        assert not publishing.done()
        seen = (await witness.declare_queue(queue.name, passive=True)).declaration_result.message_count
        assert seen == (0 if "to_server" in sides else 1)
        proxy.heal()
        await asyncio.wait_for(publishing, 60)
        seen = (await witness.declare_queue(queue.name, passive=True)).declaration_result.message_count
        assert seen == 1
        await witness.queue_delete(queue.name)


async def test_black_hole_swallows_new_connections(proxy: Proxy) -> None:
    proxy.black_hole()
    with pytest.raises((TimeoutError, *NO_CONNECTION)):
        await aio_pika.connect(proxy.url, timeout=SOON)


async def test_reset_closes_connections_and_accepts_new_ones(proxy: Proxy) -> None:
    async with connecting(proxy.url) as connection:
        closed = asyncio.Event()
        connection.close_callbacks.add(lambda *_: closed.set())
        proxy.reset()
        await asyncio.wait_for(closed.wait(), 60)
    async with channel_to(proxy.url) as channel:
        await channel.declare_queue(exclusive=True)


async def ignore(_: AbstractIncomingMessage) -> None: ...


async def test_half_open_is_seen_only_by_the_client(proxy: Proxy, vhost: str) -> None:
    async with connecting(proxy.url) as connection, channel_to(vhost) as witness:
        closed = asyncio.Event()
        connection.close_callbacks.add(lambda *_: closed.set())
        channel = await connection.channel()
        queue = await channel.declare_queue(new_name())
        await queue.consume(ignore)
        proxy.half_open()
        await asyncio.wait_for(closed.wait(), 60)
        await asyncio.sleep(SOON)
        seen = (await witness.declare_queue(queue.name, passive=True)).declaration_result.consumer_count
        assert seen == 1
        proxy.reset()

        async def is_noticed() -> bool:
            declared = await witness.declare_queue(queue.name, passive=True)
            return declared.declaration_result.consumer_count == 0

        await becomes(is_noticed)
        await witness.queue_delete(queue.name)


async def test_connections_are_refused_until_healed(proxy: Proxy) -> None:
    async with channel_to(proxy.url) as channel:
        proxy.refuse()
        with pytest.raises(OSError, match=r"."):
            await aio_pika.connect(proxy.url, timeout=5)
        await channel.declare_queue(exclusive=True)
        proxy.heal()
        async with channel_to(proxy.url) as another:
            await another.declare_queue(exclusive=True)


async def test_delay_slows_every_response(proxy: Proxy) -> None:
    async with channel_to(proxy.url) as channel:
        proxy.delay(SOON, to_client=False)
        started_at = time.monotonic()
        await channel.declare_queue(exclusive=True)
        assert time.monotonic() - started_at >= SOON


async def test_proxy_resets_when_the_target_is_unreachable(unused_url: str) -> None:
    async with Proxy(unused_url) as proxy:
        with pytest.raises(NO_CONNECTION):
            await aio_pika.connect(proxy.url, timeout=5)


@pytest.fixture
def unused_url() -> str:
    return "amqp://a:b@127.0.0.1:1/"


# --- a node ----------------------------------------------------------------------------------------------------------


async def messages_in(node: Node, queue: str) -> int:
    async with channel_to(node.url) as channel:
        return (await channel.declare_queue(queue, passive=True)).declaration_result.message_count or 0


async def with_one_message(node: Node) -> str:
    name = new_name()
    async with channel_to(node.url) as channel:
        await channel.declare_queue(name, durable=True)
        await put(channel, name)
    return name


@pytest.mark.extended
async def test_killed_node_keeps_its_data_and_url(node: Node) -> None:
    queue = await with_one_message(node)
    url = node.url
    await node.flush_metadata()
    node.kill()
    assert not node.is_running
    with pytest.raises(OSError, match=r"."):
        await aio_pika.connect(url, timeout=5)
    await node.start()
    assert node.url == url
    assert await messages_in(node, queue) == 1


@pytest.mark.extended
async def test_stopped_node_starts_again(node: Node) -> None:
    queue = await with_one_message(node)
    await node.stop()
    assert not node.is_running
    await node.start()
    assert await messages_in(node, queue) == 1


@pytest.mark.extended
async def test_wiped_node_loses_its_queues(node: Node) -> None:
    queue = await with_one_message(node)
    await node.wipe()
    with pytest.raises(aio_pika.exceptions.ChannelNotFoundEntity):
        await messages_in(node, queue)


@pytest.mark.extended
async def test_paused_node_responds_after_resume(node: Node) -> None:
    async with channel_to(node.url) as channel:
        node.pause()
        declaring = asyncio.create_task(channel.declare_queue(exclusive=True))
        await asyncio.sleep(SOON)
        assert not declaring.done()
        node.resume()
        await asyncio.wait_for(declaring, 60)


@pytest.mark.extended
async def test_alarm_blocks_publishers(node: Node) -> None:
    async with channel_to(node.url) as channel:
        queue = await channel.declare_queue(exclusive=True)
        await node.set_alarm(True)
        publishing = asyncio.create_task(put(channel, queue.name))
        await asyncio.sleep(SOON)
        assert not publishing.done()
        await node.set_alarm(False)
        await asyncio.wait_for(publishing, 60)


@pytest.mark.extended
@pytest.mark.skipif(IS_NEWEST, reason="RabbitMQ 4.3 has none on classic queues")
async def test_consumer_timeout_closes_the_channel(node: Node) -> None:
    await node.set_consumer_timeout(1000)
    try:
        async with channel_to(node.url) as channel:
            closed = asyncio.Event()
            channel.close_callbacks.add(lambda *_: closed.set())
            queue = await channel.declare_queue(exclusive=True)
            await put(channel, queue.name)
            await queue.get(timeout=60)  # The message is never acknowledged.
            await asyncio.wait_for(closed.wait(), 60)
    finally:
        await node.set_consumer_timeout(1_800_000)


@pytest.mark.extended
async def test_failed_command_raises_with_its_output(node: Node) -> None:
    assert await node.eval("1 + 1.") == "2"
    with pytest.raises(NodeError, match="no_such_command"):
        await node.ctl("no_such_command")


@pytest.mark.extended
async def test_separate_nodes_are_independent(node: Node, tmp_path: Path) -> None:
    async with Node(tmp_path / "other") as other:
        assert other.name == node.name
        queue = await with_one_message(other)
        with pytest.raises(aio_pika.exceptions.ChannelNotFoundEntity):
            await messages_in(node, queue)
    assert not other.is_running
    assert not (tmp_path / "other").exists()


# --- a cluster -------------------------------------------------------------------------------------------------------


async def with_quorum_queue(cluster: Cluster) -> str:
    name = new_name()
    async with channel_to(cluster.nodes[1].url) as channel:
        await channel.declare_queue(name, durable=True, arguments={"x-queue-type": "quorum"})
        await put(channel, name)
    return name


@pytest.mark.extended
async def test_nodes_form_a_cluster(cluster: Cluster) -> None:
    queue = await with_quorum_queue(cluster)
    for node in cluster.nodes:
        assert await messages_in(node, queue) == 1
    assert len({await node.eval("lists:sort(rabbit_nodes:all_running()).") for node in cluster.nodes}) == 1
    assert (await cluster.leader_of(queue)) is cluster.nodes[1]


@pytest.mark.parametrize(
    "fault", [pytest.param(Node.kill, id="killed"), pytest.param(Node.pause, id="paused", marks=pytest.mark.extended)]
)
@pytest.mark.extended
async def test_another_node_leads_when_the_leader_is_gone(cluster: Cluster, fault: Callable[[Node], None]) -> None:
    queue = await with_quorum_queue(cluster)
    leader = await cluster.leader_of(queue)
    fault(leader)

    async def is_led_by_another() -> bool:
        return await cluster.leader_of(queue) is not leader

    await becomes(is_led_by_another, within=60)
    survivor = await cluster.leader_of(queue)

    async def can_publish() -> bool:
        try:
            async with channel_to(survivor.url) as channel:
                await asyncio.wait_for(put(channel, queue), 10)
        except (TimeoutError, *NO_CONNECTION):  # Publishing fails until the broker sees the new leader.
            return False
        return True

    await becomes(can_publish, within=60)


@pytest.mark.extended
async def test_isolated_node_accepts_clients_but_loses_leadership(cluster: Cluster) -> None:
    queue = await with_quorum_queue(cluster)
    isolated = await cluster.leader_of(queue)
    await cluster.isolate(isolated)
    assert await isolated.eval("nodes().") == "[]"
    async with channel_to(isolated.url) as channel:
        with pytest.raises(TimeoutError):  # The node accepts clients but has no quorum.
            await asyncio.wait_for(put(channel, queue), 3)

    async def is_led_by_another() -> bool:
        return await cluster.leader_of(queue) is not isolated

    await becomes(is_led_by_another, within=60)
    async with channel_to((await cluster.leader_of(queue)).url) as channel:
        await asyncio.wait_for(put(channel, queue), 10)
    await cluster.restore()
    assert await messages_in(isolated, queue) >= 2


@pytest.mark.extended
async def test_without_pauses_a_node_temporarily(cluster: Cluster) -> None:
    with cluster.without(cluster.nodes[2]):
        assert cluster.nodes[2].is_paused
    assert await messages_in(cluster.nodes[2], await with_quorum_queue(cluster)) == 1
