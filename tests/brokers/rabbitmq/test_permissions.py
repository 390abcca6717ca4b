"""RabbitMQ users that have only the permissions defined in deploy/."""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
from collections.abc import AsyncGenerator, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import aio_pika
import pytest
from aiormq.exceptions import ChannelAccessRefused

import actorjobs as aj
from actorjobs._model.claims import NextAttempt
from actorjobs._model.run import Outcome, RunState
from actorjobs.errors import TopologyMismatch
from tests.brokers.pools import Latch, notifier_of, quick, wait
from tests.support import ROOT
from tests.support.rabbitmq.nodes import USER, Node, NodeError, at_vhost, has_programs
from tests.support.waiting import becomes, until

DEPLOY = ROOT / "deploy"
DEFINITIONS = DEPLOY / "rabbitmq-definitions.json"
USERS = ("actorjobs-admin", "actorjobs-worker", "actorjobs-client", "actorjobs-producer", "actorjobs-operator")
PASSWORD = "a-password"
WORK_QUEUE = "aj.v2:default:q.work"
REJECTED_QUEUE = "aj.v2:default:rejected"

pytestmark = [
    pytest.mark.skipif(not has_programs(), reason="needs rabbitmq-server"),
]


@aj.job("permissions:flaky", queue="work", retry=aj.Retry(attempts=3, backoff=aj.Fixed(0.4)))
async def flaky(ctx: aj.JobContext[Latch]) -> str:
    if ctx.failures < 2:
        raise RuntimeError("not yet")
    return "recovered"


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """Yield a node with the definitions from deploy/ and the topology applied."""
    node = Node(tmp_path_factory.mktemp("node"))
    definitions = with_hashes(tmp_path_factory.mktemp("definitions") / "definitions.json")
    try:
        asyncio.run(_prepare(node, definitions))
        applied = actorjobs(node, "actorjobs-admin", "topology", "apply", "-Q", "work")
        assert applied.returncode == 0, applied.stderr
        yield node
    finally:
        node.close()


async def _prepare(node: Node, definitions: Path) -> None:
    await node.start()
    # The shipped file must fail to import, so that it creates no user with a public password.
    with pytest.raises(NodeError):
        await node.ctl("import_definitions", str(DEFINITIONS))
    assert "actorjobs-" not in await node.ctl("list_users")
    for _ in range(2):  # The import is idempotent.
        await node.ctl("import_definitions", str(definitions))
    await node.ctl("set_permissions", "--vhost", "actorjobs", USER, ".*", ".*", ".*")


def with_hashes(copy: Path) -> Path:
    """Write a copy of the definitions with password hashes, as the README describes."""
    definitions = json.loads(DEFINITIONS.read_text(encoding="utf-8"))
    for user in definitions["users"]:
        user["password_hash"] = hash_password(PASSWORD)
    copy.write_text(json.dumps(definitions), encoding="utf-8")
    return copy


def hash_password(password: str) -> str:
    """Run the README's hashing command, which reads stdin when there is no terminal."""
    match = re.search(r"^python3 -c '(.*?)'$", (DEPLOY / "README.md").read_text("utf-8"), re.DOTALL | re.MULTILINE)
    assert match is not None
    command = [sys.executable, "-W", "ignore", "-c", match[1]]
    process = subprocess.run(
        command, input=f"{password}\n", capture_output=True, text=True, timeout=300, check=True, start_new_session=True
    )
    return process.stdout.strip()


def broker_url(node: Node, user: str) -> str:
    return f"amqp://{user}:{PASSWORD}@127.0.0.1:{node.port}/actorjobs"


def actorjobs(node: Node, user: str, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("ACTORJOBS_")}
    environment = {**inherited, "ACTORJOBS_BROKER_URL": broker_url(node, user), **variables}
    command = [sys.executable, "-m", "actorjobs", *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)


@pytest.fixture
def without_declaring(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTORJOBS_BROKER_DECLARE", "false")


@pytest.fixture
def latch() -> Latch:
    return Latch()


@pytest.fixture
def options(sqlite_url: str, latch: Latch) -> dict[str, Any]:
    jobs: list[Any] = [wait, quick, flaky]
    return {"store": sqlite_url, "jobs": jobs, "queues": {"work": 5}, "context": lambda: nullcontext(latch), "grace": 1}


@pytest.fixture
async def client(node: Node, options: dict[str, Any], without_declaring: None) -> AsyncGenerator[aj.Runtime]:
    async with aj.Runtime(broker=broker_url(node, "actorjobs-client"), **options).client() as client:
        yield client


@pytest.fixture
async def worker(node: Node, options: dict[str, Any], without_declaring: None) -> AsyncGenerator[aj.Runtime]:
    async with aj.Runtime(broker=broker_url(node, "actorjobs-worker"), **options) as worker:
        yield worker


async def test_jobs_are_dispatched_performed_and_retried(client: aj.Runtime, worker: aj.Runtime) -> None:
    handles = [await client.dispatch(quick) for _ in range(20)]
    handles.append(await client.dispatch(quick.options(delay=0.5)))
    for handle in handles:
        assert await handle.result(timeout=60) == "done"
    retried = await client.dispatch(flaky)
    assert await retried.result(timeout=60) == "recovered"
    attempts = await client.runs.attempts(retried.id)
    assert [attempt.outcome for attempt in attempts] == [Outcome.FAILED, Outcome.FAILED, Outcome.SUCCEEDED]
    assert notifier_of(client).stats.notifications["published"] >= 2
    assert notifier_of(worker).stats.notifications["received"] >= 1


async def test_restricted_users_report_no_health_errors(client: aj.Runtime, worker: aj.Runtime) -> None:
    await until(lambda: not worker.health)
    await until(lambda: not client.health)
    findings = await client.diagnose()
    assert not [
        finding
        for finding in findings
        if finding.level != "ok" and ("topology" in finding.check or "broker" in finding.check)
    ]


async def test_restricted_worker_keeps_out_another_store(
    node: Node, options: dict[str, Any], worker: aj.Runtime, tmp_path: Path
) -> None:
    options |= {"store": f"sqlite:///{tmp_path}/other.db"}
    with pytest.raises(TopologyMismatch, match="another store"):
        await aj.Runtime(broker=broker_url(node, "actorjobs-worker"), **options).open()


async def test_worker_without_access_to_the_workers_queue_consumes(
    node: Node, options: dict[str, Any], without_declaring: None, caplog: pytest.LogCaptureFixture
) -> None:
    await grant(node, "actorjobs-worker", configure="^$", read=r"^aj\.v2:default:(q\..*|rejected)$")
    try:
        async with aj.Runtime(broker=broker_url(node, "actorjobs-worker"), **options) as worker:
            async with aj.Producer(broker_url(node, "actorjobs-producer")) as producer:
                await producer.dispatch(quick)
            await becomes(lambda: worker.runs.list(state=RunState.SUCCEEDED))
    finally:
        await grant(node, "actorjobs-worker")
    assert "undetected" in caplog.text


async def test_running_run_is_canceled(client: aj.Runtime, worker: aj.Runtime, latch: Latch) -> None:
    handle = await client.dispatch(wait)
    await until(lambda: len(latch.started) == 1)
    await handle.cancel()
    assert (await client.runs.wait(handle.id, timeout=60)).state is RunState.CANCELED


async def test_operator_cancels_a_run(node: Node, options: dict[str, Any], worker: aj.Runtime, latch: Latch) -> None:
    async with aj.Runtime(broker=broker_url(node, "actorjobs-operator"), **options).client() as operator:
        handle = await operator.dispatch(wait)
        await until(lambda: len(latch.started) == 1)
        await handle.cancel()
        assert (await operator.runs.wait(handle.id, timeout=60)).state is RunState.CANCELED
        assert not operator.health
    assert "[monitoring]" in await node.ctl("list_users")


async def test_producer_dispatches_but_cannot_consume(node: Node, worker: aj.Runtime) -> None:
    url = broker_url(node, "actorjobs-producer")
    async with aj.Producer(url) as producer:
        handle = await producer.dispatch(quick)
        with pytest.raises(aj.errors.UnknownQueue):
            await producer.dispatch(quick.options(queue="absent"))
        assert not producer.health
    await becomes(lambda: worker.runs.list(state=RunState.SUCCEEDED))
    assert (await worker.runs.get(handle.id)).result == "done"
    async with await aio_pika.connect(url) as connection:
        queue = await (await connection.channel()).get_queue(WORK_QUEUE, ensure=False)
        with pytest.raises(ChannelAccessRefused):
            await queue.get()


async def test_publisher_is_confined_to_its_exchange(node: Node, worker: aj.Runtime) -> None:
    await node.ctl("add_user", "billing", PASSWORD)
    await node.ctl("set_permissions", "--vhost", "actorjobs", "billing", "^$", "^billing$", "^$")
    async with await aio_pika.connect(at_vhost(node.url, "actorjobs")) as connection:
        channel = await connection.channel()
        exchange = await channel.declare_exchange("billing", "fanout", durable=True)
        await (await channel.get_queue(WORK_QUEUE)).bind(exchange)
    url = broker_url(node, "billing")
    async with await aio_pika.connect(url) as connection:
        channel = await connection.channel()
        exchange = await channel.get_exchange("billing", ensure=False)
        message = aio_pika.Message(b"{}", type="brokers:quick")
        await exchange.publish(message, routing_key="")
        with pytest.raises(ChannelAccessRefused):
            await channel.default_exchange.publish(message, routing_key=WORK_QUEUE)
    await becomes(lambda: worker.runs.list(state=RunState.SUCCEEDED))
    async with aj.Producer(url) as producer:
        with pytest.raises(aj.errors.BrokerUnavailable, match=r"rejected a message.*amq\.default"):
            await producer.dispatch(quick)
    assert len(await worker.runs.list()) == 1


@pytest.mark.parametrize("user", ["actorjobs-client", "actorjobs-operator"])
async def test_unrecorded_and_rejected_messages_are_counted(
    node: Node, options: dict[str, Any], without_declaring: None, user: str
) -> None:
    async def has_unrecorded() -> bool:
        return [queue.unrecorded for queue in await observer.queues.list() if queue.name == "work"] == [1]

    async def has_rejected() -> bool:
        return any(f"1 message in {REJECTED_QUEUE}" in finding.message for finding in await observer.diagnose())

    async with (
        await aio_pika.connect(at_vhost(node.url, "actorjobs")) as connection,
        aj.Runtime(broker=broker_url(node, user), **options).client() as observer,
    ):
        channel = await connection.channel()
        await (await channel.get_queue(WORK_QUEUE)).purge()
        await channel.default_exchange.publish(aio_pika.Message(b"no type"), routing_key=WORK_QUEUE)
        await becomes(has_unrecorded)
        async with aj.Runtime(broker=broker_url(node, "actorjobs-worker"), **options) as worker:
            await until(lambda: notifier_of(worker).stats.external_jobs["rejected"])
            await becomes(has_rejected)
            assert not worker.health
        await (await channel.get_queue(REJECTED_QUEUE)).purge()


async def test_denied_declaration_names_the_missing_permission(node: Node, options: dict[str, Any]) -> None:
    with pytest.raises(TopologyMismatch) as caught:
        async with aj.Runtime(broker=broker_url(node, "actorjobs-worker"), **options):
            pass
    message = str(caught.value)
    for text in (
        "permission to configure aj.v2:default:",
        "actorjobs-worker",
        "ACTORJOBS_BROKER_DECLARE=false",
        "apply",
    ):
        assert text in message


async def test_unapplied_topology_is_reported_as_missing(
    node: Node, options: dict[str, Any], without_declaring: None
) -> None:
    options |= {"queues": {"work": 5, "absent": 5}}
    with pytest.raises(TopologyMismatch, match=r"absent is missing.*topology apply"):
        async with aj.Runtime(broker=broker_url(node, "actorjobs-worker"), **options):
            pass


@pytest.mark.parametrize("missing", ["q.spare", "rejected"])
async def test_missing_queue_stops_only_its_own_consumer(
    node: Node, options: dict[str, Any], without_declaring: None, missing: str
) -> None:
    async def apply_topology() -> None:
        applied = await asyncio.to_thread(actorjobs, node, "actorjobs-admin", "topology", "apply", "-Q", "spare")
        assert applied.returncode == 0, applied.stderr

    async def publish_and_wait(queue: str) -> None:
        async with aj.Producer(broker_url(node, "actorjobs-producer")) as producer:
            await producer.dispatch(quick.options(queue=queue))
        await becomes(lambda: worker.runs.list(queue=queue, state=RunState.SUCCEEDED))

    await apply_topology()
    options |= {"queues": {"work": 5, "spare": 5}}
    async with aj.Runtime(broker=broker_url(node, "actorjobs-worker"), **options) as worker:
        try:
            async with await aio_pika.connect(at_vhost(node.url, "actorjobs")) as connection:
                await (await connection.channel()).queue_delete(f"aj.v2:default:{missing}")
            await node.ctl("close_all_connections", "--vhost", "actorjobs", "reconnect")
            await publish_and_wait("work")
            await until(lambda: any(f"{missing} is missing" in error for error in worker.health.values()))
            assert "queue work" not in worker.health
        finally:
            await apply_topology()
        await publish_and_wait("spare")
        await until(lambda: not worker.health)


async def test_dispatch_to_a_missing_queue_keeps_the_connection(client: aj.Runtime) -> None:
    notifier = notifier_of(client)
    notifier.notify("absent", [NextAttempt("absent", quick.name, "", 1)])
    await until(lambda: "q.absent is missing" in client.health.get("broker publish", ""))
    assert (notifier.stats.is_connected, notifier._publishing.connections) == (True, 1)


async def test_denied_inspection_names_the_permission_to_grant(
    node: Node, options: dict[str, Any], without_declaring: None
) -> None:
    """Before 4.2.6, RabbitMQ allows the inspection and reports the resource as missing."""
    with pytest.raises(TopologyMismatch) as caught:
        async with aj.Runtime(broker=broker_url(node, "actorjobs-worker"), namespace="other", **options):
            pass
    message = str(caught.value)
    assert "ACTORJOBS_BROKER_DECLARE" not in message
    assert ("Grant this user write access" if "REFUSED" in message else "topology apply") in message


def test_verify_needs_no_configure_permission(node: Node) -> None:
    variables = {"ACTORJOBS_BROKER_DECLARE": "false"}
    process = actorjobs(node, "actorjobs-client", "topology", "verify", "-Q", "work", **variables)
    assert process.returncode == 0, process.stdout + process.stderr
    process = actorjobs(node, "actorjobs-client", "topology", "verify", "-Q", "work", "-Q", "absent", **variables)
    assert process.returncode == 1
    assert "q.absent is missing" in process.stdout


async def test_administrator_permissions_suffice_for_a_declaring_worker(node: Node, options: dict[str, Any]) -> None:
    options |= {"queues": {"work": 5, "new": 5}}
    async with aj.Runtime(broker=broker_url(node, "actorjobs-admin"), **options) as worker:
        handle = await worker.dispatch(flaky.options(queue="new"))
        assert await handle.result(timeout=60) == "recovered"
        assert not worker.health


def test_readme_lists_the_same_permissions() -> None:
    table = (DEPLOY / "README.md").read_text(encoding="utf-8").replace("\\|", "|")
    definitions = json.loads(DEFINITIONS.read_text(encoding="utf-8"))
    entries = definitions["permissions"]
    assert [entry["user"] for entry in entries] == [entry["name"] for entry in definitions["users"]] == list(USERS)
    assert {entry["vhost"] for entry in entries} == {entry["name"] for entry in definitions["vhosts"]} == {"actorjobs"}
    for entry in entries:
        for permission in ("configure", "write", "read"):
            re.compile(entry[permission])
            assert f"`{entry[permission]}`" in table


@pytest.mark.parametrize("permission", ["read", "write"])
async def test_revoked_permission_is_reported_and_recovers_once_granted(
    node: Node, client: aj.Runtime, worker: aj.Runtime, permission: str
) -> None:
    await grant(node, "actorjobs-worker", **{permission: "^$"})
    handle = await client.dispatch(flaky)
    # actorjobs says "rejected", and the RabbitMQ errors that it quotes say "refused".
    await until(lambda: any("rejected" in error or "refused" in error for error in worker.health.values()))
    await grant(node, "actorjobs-worker")
    assert await handle.result(timeout=60) == "recovered"
    await until(lambda: not worker.health)


async def test_doctor_warns_about_jobs_that_a_worker_may_not_read(
    node: Node, options: dict[str, Any], client: aj.Runtime
) -> None:
    async def find_warnings() -> list[str]:
        findings = await client.diagnose()
        assert "error" not in [finding.level for finding in findings]
        return [finding.check for finding in findings if "read permission" in finding.advice]

    await node.ctl("set_permissions", "--vhost", "actorjobs", "actorjobs-worker", "^$", ".*", "^$")
    try:
        async with aj.Producer(broker_url(node, "actorjobs-producer")) as producer:
            await producer.dispatch(quick)
        async with aj.Runtime(broker=broker_url(node, "actorjobs-worker"), **options) as worker:
            await until(lambda: "ACCESS_REFUSED" in worker.health.get("queue work", ""))
            assert await find_warnings() == ["queue work"]
    finally:
        await grant(node, "actorjobs-worker")
        await node.ctl("purge_queue", "--vhost", "actorjobs", WORK_QUEUE)


async def grant(node: Node, user: str, **overrides: str) -> None:
    """Grant a user the permissions from deploy/, with overrides.

    RabbitMQ checks permissions on connect, so this also closes all connections.
    """
    definitions = json.loads(DEFINITIONS.read_text(encoding="utf-8"))
    [entry] = [entry for entry in definitions["permissions"] if entry["user"] == user]
    patterns = [(entry | overrides)[name] for name in ("configure", "write", "read")]
    await node.ctl("set_permissions", "--vhost", "actorjobs", user, *patterns)
    await node.ctl("close_all_connections", "--vhost", "actorjobs", "permissions changed")
