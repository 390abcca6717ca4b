"""RabbitMQ policies that expire messages or limit the length of a queue."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from datetime import timedelta
from pathlib import Path

import httpx
import pytest
from pamqp.commands import Basic

import actorjobs as aj
from actorjobs._brokers.rabbitmq import Topology, cleanup, confirms, connect_first, depth, parse_broker_url, policies
from actorjobs._brokers.rabbitmq.cleanup import scan_rejected
from actorjobs._brokers.rabbitmq.notifications import parse_notification
from tests.brokers.pools import notifier_of, wait
from tests.runtime.external.support import Broker, echo, open_broker, wait_until_recorded
from tests.support import ROOT
from tests.support.ports import free_port
from tests.support.rabbitmq.nodes import USER, Node
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

COMPONENT = "broker policy on queue work"
TTL = {"message-ttl": 100}
LENGTH = {"max-length": 20}

SetPolicy = Callable[..., Awaitable[None]]


@pytest.fixture
async def broker(url: str, sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> AsyncGenerator[Broker]:
    monkeypatch.setattr(depth, "INTERVAL", 0.3)
    monkeypatch.setattr(depth, "LEASE_SECONDS", 1)
    monkeypatch.setattr(depth, "MAX_COUNTING_SHARE", 1)
    monkeypatch.setattr(policies, "BACKOFF", aj.Exponential(3600, jitter=0))
    monkeypatch.setattr(cleanup, "RECENT", timedelta(days=1))
    monkeypatch.setattr(confirms, "RECONNECT_TIMEOUT", TIMEOUT_SECONDS)
    async with open_broker(url, "default", sqlite_url) as broker:
        yield broker


@pytest.fixture
def set_policy(node: Node, vhost: str) -> SetPolicy:
    async def set_policy(definition: object, pattern: str = ":q", command: str = "set_policy") -> None:
        await node.ctl(command, "-p", vhost, "--apply-to", "queues", "plan", pattern, json.dumps(definition))

    return set_policy


async def dispatch(runtime: aj.Runtime, runs: int) -> None:
    await runtime.dispatch_many([wait.envelope() for _ in range(runs)])


async def diagnose(broker: Broker) -> dict[str, str]:
    async with broker.runtime().client() as client:
        return {finding.check: f"{finding.message} {finding.advice}" for finding in await client.diagnose()}


@pytest.mark.parametrize(
    ("definition", "command"),
    [
        (TTL, "set_policy"),
        (LENGTH, "set_operator_policy"),
        (LENGTH | {"overflow": "drop-head"}, "set_policy"),
        ({"max-length-bytes": 50, "overflow": "reject-publish"}, "set_policy"),
    ],
    ids=["ttl", "operator", "drop-head", "bytes"],
)
async def test_restricted_queue_is_drained(
    broker: Broker, set_policy: SetPolicy, definition: dict[str, object], command: str
) -> None:
    async def is_diagnosed() -> bool:
        finding = (await diagnose(broker)).get(COMPONENT, "")
        return next(iter(definition)) in finding and "autoscaling" in finding

    await set_policy(definition, command=command)
    await broker.channel.basic_publish(b"real", routing_key=broker.rejected)
    async with broker.runtime() as worker, broker.producer() as producer:
        await dispatch(worker, 100)
        await until(lambda: COMPONENT in worker.health)
        await becomes(is_diagnosed)
        await broker.wait_for_depth(broker.work, 0)
        for _ in range(10):
            await dispatch(worker, 10)
            await producer.dispatch(echo.envelope("published"))
        await wait_until_recorded(worker, 10)
        await broker.wait_for_depth(broker.work, 0)
        await broker.wait_for_depth(broker.rejected, 1)
    # Shutdown leaves one notification in the work queue, and a TTL dead-letters it.
    expired = 1 if definition == TTL else 0
    await broker.wait_for_depth(broker.rejected, 1 + expired)
    messages = [await broker.take(broker.rejected) for _ in range(1 + expired)]
    assert [message.body for message in messages if parse_notification("", message) is None] == [b"real"]


async def test_full_queue_without_a_shortfall_recovers(
    node: Node, vhost: str, broker: Broker, set_policy: SetPolicy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(policies, "BACKOFF", aj.Exponential(3, cap=3, jitter=0))
    monkeypatch.setattr(policies, "TRIAL_SECONDS", 3)
    async with broker.runtime() as worker:
        await dispatch(worker, 50)
        await broker.wait_for_depth(broker.work, 45)
        await set_policy(LENGTH)
        await until(lambda: COMPONENT in worker.health)
        await broker.wait_for_depth(broker.work, 0)
        await node.ctl("clear_policy", "-p", vhost, "plan")
        await until(lambda: not worker.health)
        await broker.wait_for_depth(broker.work, 45)


async def test_producer_waits_for_a_full_queue_to_drain(broker: Broker, set_policy: SetPolicy) -> None:
    async with broker.runtime().client() as client:
        await dispatch(client, 50)
        await broker.wait_for_depth(broker.work, 50)
    await set_policy(LENGTH)
    async with broker.producer() as producer:
        publishing = asyncio.create_task(producer.dispatch(echo.envelope("published")))
        async with broker.runtime() as worker:
            await publishing
            await wait_until_recorded(worker, 1)


@pytest.mark.parametrize("definition", [TTL, LENGTH], ids=["ttl", "length"])
async def test_unconsumed_queue_keeps_its_jobs(broker: Broker, set_policy: SetPolicy, definition: object) -> None:
    async def has_only_the_job() -> bool:
        depths = await broker.depth(broker.work), await broker.depth(broker.rejected)
        return depths == ((0, 1) if definition == TTL else (2, 0))

    await set_policy(definition)
    await broker.publish("external:echo", b"job")
    leader = broker.runtime(queues={"work": 1, "other": 1})
    await leader.open(only={"other": None})
    try:
        await leader.store.queues.declare(["work"])
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while COMPONENT not in leader.health:
                await dispatch(leader, 10)
                await asyncio.sleep(0.2)
        await becomes(has_only_the_job)
    finally:
        await leader.close()
    queues = [broker.rejected] if definition == TTL else [broker.work, broker.work]
    assert b"job" in [(await broker.take(queue)).body for queue in queues]


async def test_top_ups_stop_without_access_to_rejected_messages(
    node: Node, vhost: str, broker: Broker, set_policy: SetPolicy
) -> None:
    await set_policy(TTL)
    await node.ctl("set_permissions", "-p", vhost, USER, ".*", ".*", ":(q|delay)")
    async with broker.runtime() as worker:
        await dispatch(worker, 50)
        await until(lambda: worker.health == {COMPONENT: policies.VANISHING})


async def test_published_jobs_postpone_the_trial(broker: Broker) -> None:
    async with broker.runtime() as worker:
        monitor = notifier_of(worker)._policies
        monitor.restrict("work", policies.FULL)
        ends_at = monitor._restrictions["work"].ends_at
        await broker.publish("external:echo", {"text": "published"})
        await wait_until_recorded(worker, 1)
        assert monitor._restrictions["work"].ends_at > ends_at


async def test_worker_process_stays_ready(broker: Broker, set_policy: SetPolicy) -> None:
    async def is_reported_and_ready() -> bool:
        if not any(
            worker.metadata and COMPONENT in worker.metadata.errors for worker in await client.store.workers.list()
        ):
            return False
        return (await http.get(f"http://127.0.0.1:{port}/ready")).is_success

    await set_policy(TTL)
    port = free_port()
    environment = os.environ | {"ACTORJOBS_STORE_URL": broker.store, "ACTORJOBS_BROKER_URL": broker.url}
    command = ("-m", "actorjobs", "worker", "tests.runtime.external.app:runtime", "--health-port", str(port))
    async with broker.runtime().client() as client, httpx.AsyncClient(timeout=TIMEOUT_SECONDS, trust_env=False) as http:
        await dispatch(client, 5)
        await broker.wait_for_depth(broker.rejected, 5)
        process = await asyncio.create_subprocess_exec(sys.executable, *command, env=environment, cwd=ROOT)
        try:
            await becomes(is_reported_and_ready)
        finally:
            process.kill()
            await process.wait()


async def test_expired_job_is_evidence_of_a_policy(broker: Broker, set_policy: SetPolicy) -> None:
    await broker.publish(echo.name, expiration="1")
    await broker.wait_for_depth(broker.rejected, 1)
    assert COMPONENT not in await diagnose(broker)
    await set_policy(TTL)
    await broker.publish(echo.name)
    await broker.wait_for_depth(broker.rejected, 2)
    assert "message-ttl" in (await diagnose(broker))[COMPONENT]


async def test_doctor_detects_a_full_queue_without_a_worker(broker: Broker, set_policy: SetPolicy) -> None:
    async with broker.runtime().client() as client:
        await dispatch(client, 50)
        await broker.wait_for_depth(broker.work, 50)
    assert COMPONENT not in await diagnose(broker)
    await broker.wait_for_depth(broker.work, 50)
    await set_policy(LENGTH)
    assert "max-length" in (await diagnose(broker))[COMPONENT]


async def test_worker_without_the_job_is_not_a_policy(broker: Broker) -> None:
    async with broker.runtime() as new:
        await dispatch(new, 50)
        await broker.wait_for_depth(broker.work, 45)
        async with broker.runtime(jobs=[echo]) as old:
            await until(lambda: notifier_of(old).stats.notifications["received"] > 200 or notifier_of(new).health)
        assert not notifier_of(new).health


async def test_purges_are_not_a_policy(broker: Broker) -> None:
    async with broker.runtime() as worker:
        await dispatch(worker, 50)
        for _ in range(2):
            await broker.wait_for_depth(broker.work, 45)
            await broker.channel.queue_purge(broker.work)
        await broker.wait_for_depth(broker.work, 45)
        assert not notifier_of(worker).health


async def test_notifications_that_expired_without_a_worker(broker: Broker, set_policy: SetPolicy) -> None:
    await set_policy(TTL)
    async with broker.runtime().client() as client:
        await dispatch(client, 30)
        await broker.wait_for_depth(broker.rejected, 30)
    findings = await diagnose(broker)
    assert "message-ttl" in findings[COMPONENT]
    assert "rejected messages" not in findings
    await broker.wait_for_depth(broker.rejected, 30)
    broker.latch.is_open.set()
    async with broker.runtime():
        await broker.wait_for_depth(broker.rejected, 0)


async def test_scans_do_not_exhaust_a_delivery_limit(broker: Broker, set_policy: SetPolicy) -> None:
    await set_policy({"delivery-limit": 2}, ":rejected")
    await broker.channel.basic_publish(b"real", routing_key=broker.rejected, properties=Basic.Properties(user_id=USER))
    async with connect_first(parse_broker_url(broker.url), name="test:scan") as connection:
        for _ in range(10):
            await scan_rejected(connection, Topology("default"), lambda _queue, _cause: None, remove=True)
            await broker.wait_for_depth(broker.rejected, 1)
    assert (await broker.take(broker.rejected)).body == b"real"


@pytest.mark.parametrize("source", ["definitions", "guide"])
async def test_exemption_overrides_policies_on_every_queue(
    node: Node, vhost: str, broker: Broker, set_policy: SetPolicy, source: str, tmp_path: Path
) -> None:
    async def has_control_expired() -> bool:
        return "control" not in await node.ctl("list_queues", "-p", vhost, "name")

    definition = TTL | LENGTH | {"expires": 1000}
    if source == "definitions":
        [policy] = json.loads((ROOT / "deploy/rabbitmq-definitions.json").read_text("utf-8"))["policies"]
        path = tmp_path / "definitions.json"
        path.write_text(json.dumps({"policies": [policy | {"vhost": vhost}]}), "utf-8")
        await node.ctl("import_definitions", str(path))
    else:
        guide = (ROOT / "docs/production/rabbitmq.md").read_text("utf-8")
        for command in re.findall(r"^rabbitmqctl (set_\w*policy .*)", guide, re.MULTILINE):
            await node.ctl(*shlex.split(command.replace("VHOST", vhost)))
        await set_policy(definition, ".*", "set_operator_policy")
    await set_policy(definition, ".*")
    await broker.channel.basic_publish(b"real", routing_key=broker.rejected)
    for _ in range(30):
        await broker.emit(echo.name, b'{"text": "published"}')
    await broker.channel.queue_declare("control", durable=True, arguments={"x-queue-type": "quorum"})
    await becomes(has_control_expired)
    assert await broker.depth(broker.rejected) == 1
    async with broker.runtime() as worker:
        await broker.channel.basic_publish(b'{"text": "bound"}', exchange=broker.namespace, routing_key=echo.name)
        await wait_until_recorded(worker, 31)
