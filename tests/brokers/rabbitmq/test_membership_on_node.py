"""The check for another store does no harm to a private RabbitMQ node, and survives its faults."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from random import Random

import pytest

import actorjobs as aj
from actorjobs._brokers.rabbitmq import Topology, parse_broker_url
from actorjobs._brokers.rabbitmq.connection import Connection
from actorjobs._brokers.rabbitmq.membership import Membership
from actorjobs._store.sql.dialect import Identity
from actorjobs._support.clock import SystemClock
from actorjobs.errors import TopologyMismatch
from tests.brokers.pools import quick
from tests.support.rabbitmq.conftest import cluster, cluster_of_module, node, node_of_module
from tests.support.rabbitmq.nodes import Cluster, Node
from tests.support.waiting import becomes

__all__ = ["cluster", "cluster_of_module", "node", "node_of_module"]

EU = Identity("id-1", "eu")
US = Identity("id-2", "us")


def make_worker(node: Node, store: Path) -> aj.Runtime:
    return aj.Runtime(store=f"sqlite:///{store}.db", broker=node.url, jobs=[quick], queues={"work": 1})


async def check_published_job_runs(node: Node, worker: aj.Runtime) -> None:
    async with aj.Producer(node.url) as producer:
        handle = await producer.dispatch(quick.envelope())

    async def has_succeeded() -> bool:
        return handle.id in [run.id for run in await worker.runs.list(state="succeeded")]

    await becomes(has_succeeded)


@pytest.mark.parametrize("stores", [[EU], [EU, US]], ids=["one store", "two stores"])
async def test_node_restarts_after_tightly_timed_handovers(
    node: Node, stores: list[Identity], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    random = Random(0)
    url = parse_broker_url(node.url)

    async def stop(connection: Connection) -> None:
        await asyncio.sleep(random.uniform(0, 0.02))
        await connection.close()

    previous = await Connection.connect_any(url, url.hosts, name="test")
    for handover in range(100):
        connection = await Connection.connect_any(url, url.hosts, name="test")
        store = stores[handover % len(stores)]
        membership = Membership(connection, Topology("default"), store=store, clock=SystemClock())
        await asyncio.gather(stop(previous), membership.join())
        previous = connection
    await previous.close()
    assert "undetected" not in caplog.text

    await node.stop()
    await node.start()
    async with make_worker(node, tmp_path / "eu") as worker:
        await check_published_job_runs(node, worker)


async def test_only_one_of_two_simultaneous_stores_ever_joins(node: Node) -> None:
    async def join(store: Identity, connection: Connection) -> Identity | None:
        try:
            await Membership(connection, Topology("race"), store=store, clock=SystemClock()).join()
        except TopologyMismatch:
            return None
        return store

    url = parse_broker_url(node.url)
    for _ in range(20):
        connections = [await Connection.connect_any(url, url.hosts, name="test") for _ in range(6)]
        try:
            winners = await asyncio.gather(*map(join, [EU, US, Identity("id-3", "asia")] * 2, connections))
        finally:
            await asyncio.gather(*(connection.close() for connection in connections))
        assert len(set(winners) - {None}) == 1


async def test_definitions_can_be_exported_and_imported_while_workers_run(node: Node, tmp_path: Path) -> None:
    file = tmp_path / "definitions.json"
    async with make_worker(node, tmp_path / "eu") as worker, make_worker(node, tmp_path / "eu"):
        await node.ctl("export_definitions", str(file))
        await node.ctl("import_definitions", str(file))
        await check_published_job_runs(node, worker)
    assert Topology("default").workers in [queue["name"] for queue in json.loads(file.read_text())["queues"]]

    await node.wipe()
    await node.start()
    await node.ctl("import_definitions", str(file))
    async with make_worker(node, tmp_path / "us") as worker:  # The imported queue names the first store.
        await check_published_job_runs(node, worker)


@pytest.mark.extended
@pytest.mark.parametrize("fault", ["killed", "stopped"])
async def test_worker_warns_and_works_while_the_queues_node_is_down(
    cluster: Cluster, fault: str, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def is_consumed() -> bool:
        return queue in await other.ctl("list_consumers", "queue_name")

    monkeypatch.setattr("actorjobs._brokers.rabbitmq.notifier.REDECLARE_INTERVAL", 1)
    queue = Topology("default").workers
    async with make_worker(cluster.nodes[0], tmp_path / "eu"):
        pass
    home = await cluster.leader_of(queue)
    other = next(node for node in cluster.nodes if node is not home)
    if fault == "killed":
        home.kill()
    else:
        await home.stop()
    async with make_worker(other, tmp_path / "eu") as worker:
        await check_published_job_runs(other, worker)
        assert "undetected" in caplog.text
        await cluster.restore()
        await becomes(is_consumed)
        with pytest.raises(TopologyMismatch, match="another store"):
            await make_worker(other, tmp_path / "us").open()
