"""RabbitMQ's capacity limits, and the documented footprint."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

import pytest

import actorjobs as aj
from actorjobs.errors import BrokerUnavailable
from tests.brokers.pools import quick
from tests.support import ROOT
from tests.support.rabbitmq.nodes import IS_NEWEST, USER, Node, at_vhost
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

PAGE = ROOT / "docs" / "production" / "rabbitmq.md"
NEWEST_ONLY = pytest.mark.skipif(not IS_NEWEST, reason="RabbitMQ 3.10 does not have this limit")


@pytest.fixture
def options(url: str, sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    monkeypatch.setattr("actorjobs._brokers.rabbitmq.connection.SETTLED_SECONDS", 3)
    monkeypatch.setattr("actorjobs._brokers.rabbitmq.notifier.MISMATCH_RETRY_DELAY", 1)
    return {"store": sqlite_url, "broker": url, "jobs": [quick], "queues": {"work": 1, "other": 1}}


@asynccontextmanager
async def limited(node: Node, vhost: str, scope: str, name: str, value: int) -> AsyncGenerator[None]:
    limit = json.dumps({name: value})
    if scope == "vhost":
        await node.ctl("set_vhost_limits", "-p", vhost, limit)
        lift = ["clear_vhost_limits", "-p", vhost]
    elif scope == "user":
        await node.ctl("set_user_limits", USER, limit)
        lift = ["clear_user_limits", USER, "all"]
    else:
        default = await node.eval(f"application:get_env(rabbit, {name}, infinity).")
        await node.eval(f"application:set_env(rabbit, {name}, {value}).")
        lift = ["eval", f"application:set_env(rabbit, {name}, {default})."]
    try:
        yield
    finally:
        await node.ctl(*lift)


async def publish_and_wait(producer: aj.Producer, worker: aj.Runtime) -> None:
    handle = await producer.dispatch(quick.envelope())

    async def has_succeeded() -> bool:
        return handle.id in [run.id for run in await worker.runs.list(state="succeeded")]

    await becomes(has_succeeded)


@pytest.mark.parametrize(
    ("scope", "name", "value", "reason"),
    [
        ("vhost", "max-connections", 0, "connection limit (0) is reached"),
        ("vhost", "max-connections", 1, "connection limit (1) is reached"),
        ("vhost", "max-queues", 5, "queue limit in vhost"),
        ("vhost", "max-queues", 21, "queue limit in vhost"),
        ("user", "max-connections", 1, "user connection limit (1) is reached"),
        ("user", "max-channels", 2, "maximum allowed user limit"),
        ("node", "channel_max", 1, "negotiated channel_max"),
        pytest.param("node", "connection_max", 1, "node connection limit", marks=NEWEST_ONLY),
        pytest.param("node", "channel_max_per_node", 2, "channels opened on node", marks=NEWEST_ONLY),
        pytest.param("node", "cluster_queue_limit", 5, "queue limit in cluster", marks=NEWEST_ONLY),
        pytest.param("node", "cluster_exchange_limit", 20, "exchange limit", marks=NEWEST_ONLY),
        pytest.param("node", "consumer_max_per_channel", 0, "consumers per channel", marks=NEWEST_ONLY),
    ],
)
async def test_limit_is_a_reported_outage(
    node: Node,
    vhost: str,
    options: dict[str, Any],
    caplog: pytest.LogCaptureFixture,
    scope: str,
    name: str,
    value: int,
    reason: str,
) -> None:
    async def is_diagnosed() -> bool:
        return any(finding.check == "workers" and reason in finding.message for finding in await client.diagnose())

    worker = aj.Runtime(**options)
    producer = aj.Producer(options["broker"])
    try:
        async with limited(node, vhost, scope, name, value):
            await worker.open()
            await producer.open()
            await until(lambda: reason in str(worker.health))
            assert any(reason in message for logger, _, message in caplog.record_tuples if logger == "actorjobs.broker")
            async with aj.Runtime(**options).client() as client:
                assert await (await client.dispatch(quick)).result(timeout=TIMEOUT_SECONDS) == "done"
                await becomes(is_diagnosed)
        await until(lambda: not worker.health and not producer.health)
        await publish_and_wait(producer, worker)
    finally:
        await producer.close()
        await worker.close()


@pytest.mark.parametrize("name", ["max-connections", "max-channels"])
async def test_producer_quotes_the_limit(node: Node, url: str, vhost: str, name: str) -> None:
    async with limited(node, vhost, "user", name, 0), aj.Producer(url) as producer:
        with pytest.raises(BrokerUnavailable, match=r"NOT_ALLOWED .* limit"):
            await producer.dispatch(quick.envelope())
        assert "limit" in str(producer.health)


async def test_queue_limit_spares_the_existing_queues(node: Node, vhost: str, options: dict[str, Any]) -> None:
    async with aj.Runtime(**options | {"queues": {"work": 1}}):
        pass
    async with (
        limited(node, vhost, "vhost", "max-queues", 22),
        aj.Runtime(**options) as worker,
        aj.Producer(options["broker"]) as producer,
    ):
        await worker.dispatch(quick.options(queue="other"))
        await until(lambda: "queue limit" in worker.health.get("broker publish", ""))
        await publish_and_wait(producer, worker)
        assert "queue limit" in worker.health["queue other"]


async def test_unknown_virtual_host_is_not_a_limit(node: Node) -> None:
    with pytest.raises(BrokerUnavailable, match="does not exist"):
        await aj.Producer(at_vhost(node.url, "connection limit")).open()


async def test_footprint_is_documented(node: Node, vhost: str, options: dict[str, Any]) -> None:
    def read_row(title: str) -> list[int]:
        [row] = re.findall(rf"^\| {title}[^|]*\| (\d.*) \|$", PAGE.read_text("utf-8"), re.MULTILINE)
        cells = re.findall(r"(\d+)(?:, plus (\d+) per queue)?", row)
        return [int(fixed) + int(per_queue or 0) * len(options["queues"]) for fixed, per_queue in cells]

    async def has_footprint(title: str) -> bool:
        channels = (await node.ctl("list_connections", "channels", "--no-table-headers")).split()
        return [len(channels), sum(map(int, channels))] == read_row(title)

    async with aj.Runtime(**options):
        await becomes(lambda: has_footprint("Worker"))
    async with aj.Runtime(**options).client():
        await becomes(lambda: has_footprint("Client"))
    async with aj.Producer(options["broker"]):
        await quick.dispatch()
        await becomes(lambda: has_footprint("`Producer`"))
    listings = [await node.ctl(command, "-p", vhost, "name") for command in ("list_queues", "list_exchanges")]
    assert [listing.count("aj.v2:") for listing in listings] == read_row("Namespace")
