"""RabbitMQ nodes that are killed, wiped, cut off, or out of memory; on nodes of the tests' own."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from actorjobs._brokers.rabbitmq import connect_first, parse_broker_url
from tests.faults.app import Work
from tests.faults.bench import Bench, canceled
from tests.support.rabbitmq.nodes import Cluster, Node

pytestmark = pytest.mark.faults


@pytest.mark.parametrize("how", ["killed", "wiped"])
async def test_runs_go_on_while_a_node_is_away(own_bench: Bench, node: Node, how: str) -> None:
    worker = await own_bench.worker(at_once=5)
    long = [await own_bench.dispatch(Work(seconds=10)) for _ in range(2)]
    await own_bench.started(long)
    await own_bench.dispatch_many(300, Work(seconds=0.05))
    await own_bench.dispatch_many(50, delay=4)
    node.kill()
    await own_bench.started([await own_bench.dispatch()])
    if how == "wiped":
        await node.wipe()
    await node.start()
    await own_bench.notifies(worker)
    await own_bench.judge(most_attempts=1)
    assert not canceled(own_bench.effects())


async def test_runs_go_on_while_a_node_has_no_memory_left(own_bench: Bench, node: Node) -> None:
    worker = await own_bench.worker(at_once=5)
    await own_bench.notifies(worker)
    await node.set_alarm(True)
    began = time.monotonic()
    while time.monotonic() - began < 8:
        await own_bench.started([await own_bench.dispatch(via=worker), await own_bench.dispatch()])
        await asyncio.sleep(0.1)
    assert "blocked" in worker.health["broker publish"]
    assert "blocked" in own_bench.client.health["broker publish"]
    await node.set_alarm(False)
    await own_bench.notifies(worker)
    await own_bench.judge(most_attempts=1)


@pytest.fixture
async def three(postgres_url: str, cluster: Cluster, namespace: str, tmp_path: Path) -> AsyncGenerator[Bench]:
    """A bench on a cluster: every runtime knows all hosts."""
    first = cluster.nodes[0]
    hosts = ",".join(f"127.0.0.1:{node.port}" for node in cluster.nodes)
    address = f"{first.url.rpartition('@')[0]}@{hosts}/"
    async with AsyncExitStack() as stack:
        bench = Bench(store=postgres_url, broker=address, namespace=namespace, folder=tmp_path, stack=stack)
        await bench.open_client()
        yield bench


async def work_for(bench: Bench, seconds: float) -> None:
    """Dispatch for so long; each run must start soon."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        later = await bench.dispatch(delay=0.5)
        await bench.started([await bench.dispatch(Work(seconds=0.05)), later])


@pytest.mark.parametrize("how", ["killed", "cut off", "isolated from its peers"])
async def test_a_leader_that_is_gone_is_replaced(three: Bench, cluster: Cluster, how: str) -> None:
    worker = await three.worker(at_once=10)
    await three.notifies(worker)
    leader = await cluster.leader_of(three.work_queue)
    if how == "killed":
        leader.kill()
    elif how == "cut off":
        leader.pause()
    else:
        await cluster.isolate(leader)
    await work_for(three, seconds=15)
    await cluster.restore()
    await three.notifies(worker)
    await three.judge(most_attempts=1)


async def test_runs_go_on_without_a_quorum(three: Bench, cluster: Cluster) -> None:
    worker = await three.worker(at_once=10)
    await three.notifies(worker)
    for node in cluster.nodes[1:]:
        node.kill()
    await work_for(three, seconds=15)
    await cluster.restore()
    await three.notifies(worker)
    await three.judge(most_attempts=1)


async def test_a_queue_whose_only_node_is_down_comes_back_with_it(three: Bench, cluster: Cluster) -> None:
    """A classic queue lives on one node. While that is down, the others answer that the queue is not found."""
    home = cluster.nodes[0]
    async with connect_first(parse_broker_url(home.url), name="test:classic") as link:
        channel = await link.channel()
        await channel.queue_declare(three.work_queue, durable=True, arguments={"x-queue-type": "classic"})
    assert await cluster.leader_of(three.work_queue) is home
    worker = await three.worker(at_once=10)
    await three.notifies(worker)
    home.kill()
    await work_for(three, seconds=10)
    await cluster.restore()
    await three.notifies(worker)
    await three.judge(most_attempts=1)
