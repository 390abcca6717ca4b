"""Private RabbitMQ nodes that are killed, wiped, partitioned, or out of memory."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from aiormq.exceptions import ChannelNotFoundEntity

from actorjobs._brokers.rabbitmq import connect_first, parse_broker_url
from actorjobs._brokers.rabbitmq.replies import is_node_down
from tests.support.rabbitmq.nodes import Cluster, Node
from tests.system.faults.app import Work
from tests.system.faults.bench import Bench, canceled_run_ids

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("fault", ["killed", "wiped"])
async def test_runs_continue_while_node_is_down(node_bench: Bench, node: Node, fault: str) -> None:
    worker = await node_bench.worker(concurrency=5)
    await node.flush_metadata()
    long = [await node_bench.dispatch(Work(seconds=10)) for _ in range(2)]
    await node_bench.wait_until_started(long)
    await node_bench.dispatch_many(300, Work(seconds=0.05))
    await node_bench.dispatch_many(50, delay=4)
    node.kill()
    await node_bench.wait_until_started([await node_bench.dispatch()])
    if fault == "wiped":
        await node.wipe()
    await node.start()
    await node_bench.wait_for_notification(worker)
    await node_bench.check_history(max_attempts=1)
    assert not canceled_run_ids(node_bench.effects())


async def test_runs_continue_during_memory_alarm(node_bench: Bench, node: Node) -> None:
    worker = await node_bench.worker(concurrency=5)
    await node_bench.wait_for_notification(worker)
    await node.set_alarm(True)
    began = time.monotonic()
    while time.monotonic() - began < 8:
        await node_bench.wait_until_started([await node_bench.dispatch(via=worker), await node_bench.dispatch()])
        await asyncio.sleep(0.1)
    assert "blocked" in worker.health["broker publish"]
    assert "blocked" in node_bench.client.health["broker publish"]
    await node.set_alarm(False)
    await node_bench.wait_for_notification(worker)
    await node_bench.check_history(max_attempts=1)


@pytest.fixture
async def cluster_bench(postgres_url: str, cluster: Cluster, namespace: str, tmp_path: Path) -> AsyncGenerator[Bench]:
    """Yield a bench on a cluster, with all nodes in the broker URL."""
    first = cluster.nodes[0]
    hosts = ",".join(f"127.0.0.1:{node.port}" for node in cluster.nodes)
    url = f"{first.url.rpartition('@')[0]}@{hosts}/"
    async with AsyncExitStack() as stack:
        bench = Bench(store=postgres_url, broker=url, namespace=namespace, directory=tmp_path, stack=stack)
        await bench.open_client()
        yield bench


async def work_for(bench: Bench, seconds: float) -> None:
    """Dispatch runs for `seconds`, and check that each starts promptly."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        later = await bench.dispatch(delay=0.5)
        await bench.wait_until_started([await bench.dispatch(Work(seconds=0.05)), later])


@pytest.mark.parametrize("fault", ["killed", "paused", "isolated from its peers"])
async def test_lost_queue_leader_is_replaced(cluster_bench: Bench, cluster: Cluster, fault: str) -> None:
    worker = await cluster_bench.worker(concurrency=10)
    await cluster_bench.wait_for_notification(worker)
    leader = await cluster.leader_of(cluster_bench.work_queue)
    if fault == "killed":
        leader.kill()
    elif fault == "paused":
        leader.pause()
    else:
        await cluster.isolate(leader)
    await work_for(cluster_bench, seconds=15)
    await cluster.restore()
    await cluster_bench.wait_for_notification(worker)
    await cluster_bench.check_history(max_attempts=1)


async def test_runs_continue_without_quorum(cluster_bench: Bench, cluster: Cluster) -> None:
    worker = await cluster_bench.worker(concurrency=10)
    await cluster_bench.wait_for_notification(worker)
    for node in cluster.nodes[1:]:
        node.kill()
    await work_for(cluster_bench, seconds=15)
    await cluster.restore()
    await cluster_bench.wait_for_notification(worker)
    await cluster_bench.check_history(max_attempts=1)


@pytest.mark.parametrize("fault", ["killed", "stopped"])
async def test_classic_queue_recovers_when_its_node_restarts(
    cluster_bench: Bench, cluster: Cluster, fault: str
) -> None:
    """A classic queue lives on one node. While that node is down, the others report it as not found."""
    home = cluster.nodes[0]
    async with connect_first(parse_broker_url(home.url), name="test:classic") as connection:
        channel = await connection.channel()
        await channel.queue_declare(cluster_bench.work_queue, durable=True, arguments={"x-queue-type": "classic"})
    assert await cluster.leader_of(cluster_bench.work_queue) is home
    worker = await cluster_bench.worker(concurrency=10)
    await cluster_bench.wait_for_notification(worker)
    if fault == "killed":
        home.kill()
    else:
        await home.stop()
    await work_for(cluster_bench, seconds=10)
    async with connect_first(parse_broker_url(cluster.nodes[1].url), name="test:classic") as connection:
        with pytest.raises(ChannelNotFoundEntity) as raised:
            await (await connection.channel()).queue_declare(cluster_bench.work_queue, passive=True)
    assert is_node_down(str(raised.value)), raised.value
    await cluster.restore()
    await cluster_bench.wait_for_notification(worker)
    await cluster_bench.check_history(max_attempts=1)
