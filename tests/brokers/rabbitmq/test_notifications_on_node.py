"""Work notifications, observed on a private RabbitMQ node."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext, suppress
from typing import Any
from uuid import uuid4

import pytest

import actorjobs as aj
from actorjobs._brokers.rabbitmq import Topology, connect_first, parse_broker_url
from actorjobs._brokers.rabbitmq.connection import ChannelRejected, call_driver
from actorjobs._brokers.rabbitmq.topology import LEVELS
from tests.brokers.pools import Latch, notifier_of, quick, wait
from tests.support.rabbitmq.conftest import node, node_of_module
from tests.support.rabbitmq.nodes import Node
from tests.support.waiting import becomes, until

__all__ = ["node", "node_of_module"]


@aj.job("brokers:flaky", queue="work", retry=aj.Retry(attempts=3, backoff=aj.Fixed(3)))
async def flaky(ctx: aj.JobContext[Latch]) -> str:
    if ctx.failures == 0:
        raise RuntimeError("not yet")
    return "recovered"


@pytest.fixture
def latch() -> Latch:
    return Latch()


@pytest.fixture
def topology() -> Topology:
    return Topology(f"test-{uuid4().hex[:8]}")


@pytest.fixture
def work(topology: Topology) -> str:
    """Return the RabbitMQ name of the queue `work`."""
    return topology.work_queue("work")


@pytest.fixture
def options(sqlite_url: str, node: Node, latch: Latch, topology: Topology) -> dict[str, Any]:
    jobs: list[Any] = [wait, quick, flaky]
    pool_options: dict[str, Any] = {"queues": {"work": 2}, "context": lambda: nullcontext(latch), "grace": 0}
    return {
        "store": sqlite_url,
        "broker": node.url,
        "namespace": topology.prefix.split(":")[1],
        "jobs": jobs,
        **pool_options,
    }


async def count_ready(node: Node, *names: str) -> int:
    """Return the number of ready messages in the queues."""
    async with connect_first(parse_broker_url(node.url), name="test:count") as connection:
        total = 0
        for name in names:
            channel = await connection.channel()
            with suppress(ChannelRejected):  # The queue does not exist.
                total += (await call_driver(channel.queue_declare(name, passive=True))).message_count or 0
        return total


async def prefetches(node: Node, queue: str) -> list[int]:
    """Return the prefetch count of each of the queue's consumers."""
    lines = (await node.ctl("list_consumers", "queue_name", "prefetch_count")).splitlines()
    return [int(line.split()[1]) for line in lines if line.startswith(queue)]


async def delete(node: Node, queue: str) -> None:
    async with connect_first(parse_broker_url(node.url), name="test:delete") as connection:
        await call_driver((await connection.channel()).queue_delete(queue))


async def test_dispatch_publishes_a_notification_that_the_pool_consumes(
    node: Node, options: dict[str, Any], latch: Latch, work: str
) -> None:
    async with aj.Runtime(**options).client() as client:
        handle = await client.dispatch(wait)
        await becomes(lambda: has_message_count(node, work, 1))
        async with aj.Runtime(**options) as worker:
            await until(lambda: latch.started == [handle.id])
            await becomes(lambda: has_message_count(node, work, 0))
            assert await prefetches(node, work) == [2]
            await client.dispatch(wait)
            await until(lambda: len(latch.started) == 2)
            # Both slots are busy, so the next notification stays ready for other workers.
            await client.dispatch(quick)
            await becomes(lambda: has_message_count(node, work, 1))
            assert await prefetches(node, work) == [2]
            latch.is_open.set()
            await handle.result(timeout=60)
            await becomes(lambda: has_consumers(node, work, [2]))
            await becomes(lambda: has_message_count(node, work, 0))
            assert not worker.health


async def has_message_count(node: Node, queue: str, count: int) -> bool:
    return await count_ready(node, queue) == count


async def has_consumers(node: Node, queue: str, expected: list[int]) -> bool:
    return await prefetches(node, queue) == expected


async def test_retry_notification_passes_through_the_delay_queues(
    node: Node, options: dict[str, Any], topology: Topology
) -> None:
    ladder = [topology.delay(level) for level in range(LEVELS)]
    async with aj.Runtime(**options) as worker:
        handle = await worker.dispatch(flaky)

        async def is_delayed() -> bool:
            return await count_ready(node, *ladder) > 0

        await becomes(is_delayed)
        before = notifier_of(worker).stats.notifications["received"]
        assert (await handle.run()).state is aj.RunState.RETRYING
        await until(lambda: notifier_of(worker).stats.notifications["received"] > before)
        assert await handle.result(timeout=60) == "recovered"


async def test_runs_continue_during_an_outage_and_notifications_resume(node: Node, options: dict[str, Any]) -> None:
    async with aj.Runtime(**options) as worker, aj.Runtime(**options).client() as client:
        await (await client.dispatch(quick)).result(timeout=60)
        await node.flush_metadata()
        node.kill()
        await until(lambda: "broker consume" in worker.health)
        for _ in range(5):
            await (await client.dispatch(quick)).result(timeout=60)
        await node.start()
        await until(lambda: not worker.health and not client.health)
        before = notifier_of(worker).stats.notifications["received"]
        await (await client.dispatch(quick)).result(timeout=60)
        await until(lambda: notifier_of(worker).stats.notifications["received"] > before)


@pytest.mark.parametrize("how", ["purged", "deleted", "wiped"])
async def test_losing_notifications_loses_no_runs(
    node: Node, options: dict[str, Any], how: str, topology: Topology, work: str
) -> None:
    async with aj.Runtime(**options).client() as client:
        handles = [await client.dispatch(quick) for _ in range(5)]
        await becomes(lambda: has_messages(node, work))
        if how == "purged":
            await node.ctl("purge_queue", work)
        elif how == "deleted":
            for name in (work, *map(topology.delay, range(LEVELS))):
                await delete(node, name)
        else:
            await node.wipe()
        async with aj.Runtime(**options) as worker:
            for handle in handles:
                assert await handle.result(timeout=60) == "done"
            await until(lambda: not worker.health)
            if how == "deleted":  # Delete it again while it has a consumer.
                await delete(node, work)
                await (await client.dispatch(quick)).result(timeout=60)
                await becomes(lambda: has_consumers(node, work, [2]))


async def has_messages(node: Node, queue: str) -> bool:
    return await count_ready(node, queue) > 0


async def test_unreadable_message_is_rejected_and_counted(
    node: Node, options: dict[str, Any], topology: Topology, work: str
) -> None:
    async with aj.Runtime(**options) as worker:
        async with connect_first(parse_broker_url(node.url), name="test:unreadable") as connection:
            await call_driver((await connection.channel()).basic_publish(b"\x00\xff", routing_key=work))
        await until(lambda: notifier_of(worker).stats.external_jobs["rejected"] == 1)
        await becomes(lambda: has_message_count(node, work, 0))
        await becomes(lambda: has_message_count(node, topology.rejected, 1))
        assert await (await worker.dispatch(quick)).result(timeout=60) == "done"


async def test_higher_priority_runs_start_first(node: Node, options: dict[str, Any], latch: Latch) -> None:
    """The store determines the order, regardless of the order of notifications."""
    async with aj.Runtime(**options | {"queues": {"work": 1}}) as worker:
        blocking = await worker.dispatch(wait)
        await until(lambda: latch.started == [blocking.id])
        priorities = [0, 4, 9, 2, 7]
        handles = {priority: await worker.dispatch(wait.options(priority=priority)) for priority in priorities}
        handles[8] = await worker.dispatch(wait.options(priority=8, delay=0.5))
        await asyncio.sleep(1)
        latch.is_open.set()
        for handle in handles.values():
            await handle.result(timeout=60)
    assert latch.started[1:] == [handles[priority].id for priority in sorted(handles, reverse=True)]


async def test_user_transaction_notifies_after_commit(node: Node, options: dict[str, Any], work: str) -> None:
    from sqlalchemy.ext.asyncio import AsyncSession

    async with aj.Runtime(**options).client() as client:
        async with AsyncSession(client.store.engine) as session:
            await client.dispatch(quick.options(tx=session))
            await asyncio.sleep(0.3)
            assert not await has_messages(node, work)
            await session.commit()
        await becomes(lambda: has_messages(node, work))
