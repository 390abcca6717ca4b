"""The workers of two stores never consume one namespace."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from pamqp.commands import Basic, Exchange, Queue

import actorjobs as aj
from actorjobs._brokers.rabbitmq import Topology, connect_first, parse_broker_url
from actorjobs._brokers.rabbitmq.connection import Connection
from actorjobs._brokers.rabbitmq.declaration import delete_unused_queue, fetch_depths
from actorjobs._brokers.rabbitmq.membership import Membership
from actorjobs._brokers.rabbitmq.notifier import REDECLARE_INTERVAL
from actorjobs._store.sql.dialect import Identity
from actorjobs._support.clock import SystemClock
from actorjobs.errors import TopologyMismatch
from tests.brokers.harness import TOPOLOGY, WORK, Worker
from tests.brokers.pools import quick
from tests.brokers.recording import ACCESS_REFUSED, NOT_FOUND, PRECONDITION_FAILED, RecordingBroker
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import becomes, until

EU = Identity("id-1", "eu")
US = Identity("id-2", "us")
REFUSAL = "A worker of another store is consuming the namespace"

Connect = Callable[[Identity], Awaitable[tuple[Membership, Connection]]]


@pytest.fixture
async def connect(rabbitmq_server: str, namespace: str) -> AsyncGenerator[Connect]:
    """Yield a function that opens a connection for a store's worker, without joining."""
    async with AsyncExitStack() as stack:

        async def connect(store: Identity) -> tuple[Membership, Connection]:
            connection = await stack.enter_async_context(connect_first(parse_broker_url(rabbitmq_server), name="test"))
            return Membership(connection, Topology(namespace), store=store, clock=SystemClock()), connection

        yield connect


@pytest.fixture
def make_runtime(rabbitmq_server: str, namespace: str, tmp_path: Path) -> Callable[..., aj.Runtime]:
    def make(store: str, broker: str = rabbitmq_server) -> aj.Runtime:
        url = f"sqlite:///{tmp_path / store}.db"
        return aj.Runtime(store=url, broker=broker, namespace=namespace, jobs=[quick], queues={"work": 1})

    return make


def take_namespace(rabbit: RecordingBroker) -> None:
    rabbit.refuse(Queue.Declare, TOPOLOGY.workers, PRECONDITION_FAILED, "inequivalent arg 'x-dead-letter-exchange'")
    rabbit.refuse(Queue.Delete, TOPOLOGY.workers, PRECONDITION_FAILED, "in use")


async def test_refused_worker_consumes_nothing(rabbit: RecordingBroker, make_worker: Callable[..., Worker]) -> None:
    take_namespace(rabbit)
    with pytest.raises(TopologyMismatch, match=r"another namespace .* virtual host.* same store .* stop the other"):
        await make_worker().start("work")
    assert rabbit.sent(Basic.Consume) == []


@pytest.mark.parametrize("is_disconnected", [True, False])
async def test_displaced_worker_waits(rabbit: RecordingBroker, worker: Worker, is_disconnected: bool) -> None:
    take_namespace(rabbit)
    if is_disconnected:
        rabbit.link("consume").close()
    await asyncio.sleep(REDECLARE_INTERVAL + 5)
    assert REFUSAL in worker.notifier.health["broker consume"]
    assert [frame.queue for frame in rabbit.sent(Basic.Consume)] == [TOPOLOGY.workers, WORK]
    assert not rabbit.prefetch_counts(WORK)
    rabbit.refusals.clear()
    await asyncio.sleep(10)
    assert rabbit.prefetch_counts(WORK)
    assert not worker.notifier.health


@pytest.mark.parametrize(
    ("code", "reply"),
    [
        (ACCESS_REFUSED, "refused"),
        (PRECONDITION_FAILED, "queue limit in vhost '/' (21) is reached"),
        (PRECONDITION_FAILED, "inequivalent arg 'x-queue-type'"),
        (NOT_FOUND, "home node 'rabbit@one' of durable queue is down or inaccessible"),
    ],
)
async def test_worker_that_cannot_join_warns_once_and_consumes(
    rabbit: RecordingBroker, make_worker: Callable[..., Worker], caplog: pytest.LogCaptureFixture, code: int, reply: str
) -> None:
    rabbit.refuse(Queue.Declare, TOPOLOGY.workers, code, reply)
    worker = make_worker()
    await worker.start("work")
    await asyncio.sleep(REDECLARE_INTERVAL + 1)
    assert rabbit.prefetch_counts(WORK)
    assert not worker.notifier.health
    assert caplog.text.count("undetected") == 1
    assert not rabbit.sent(Queue.Delete)
    rabbit.refusals.clear()
    await asyncio.sleep(REDECLARE_INTERVAL)
    assert rabbit.prefetch_counts(TOPOLOGY.workers)


async def test_unresponsive_queue_does_not_stop_the_worker(
    rabbit: RecordingBroker, worker: Worker, caplog: pytest.LogCaptureFixture
) -> None:
    link = rabbit.link("consume")
    rabbit.ignored.add(Basic.Consume)
    await asyncio.sleep(REDECLARE_INTERVAL + 15)
    assert "undetected" in caplog.text
    assert rabbit.link("consume") is link
    assert not worker.notifier.health


async def test_worker_uses_nothing_that_disappears_with_its_connection(rabbit: RecordingBroker, worker: Worker) -> None:
    assert rabbit.prefetch_counts(TOPOLOGY.workers)
    assert not any(frame.auto_delete for frame in rabbit.sent(Exchange.Declare))
    assert not any(frame.auto_delete or frame.exclusive for frame in rabbit.sent(Queue.Declare))
    assert TOPOLOGY.workers not in [frame.queue for frame in rabbit.sent(Queue.Bind)]


async def test_client_does_not_join(rabbit: RecordingBroker, make_worker: Callable[..., Worker]) -> None:
    take_namespace(rabbit)
    client = make_worker()
    await client.start()
    assert not client.notifier.health
    assert TOPOLOGY.workers not in [frame.queue for frame in rabbit.sent(Queue.Declare)]


async def test_store_takes_over_after_the_last_worker_has_stopped(make_runtime: Callable[..., aj.Runtime]) -> None:
    async with AsyncExitStack() as stack:
        async with make_runtime("eu"):
            await stack.enter_async_context(make_runtime("eu"))
        with pytest.raises(TopologyMismatch, match=REFUSAL):
            await make_runtime("us").open()
        async with make_runtime("us").client() as client:
            handle = await client.dispatch(quick)
    async with make_runtime("us") as worker:
        await becomes(lambda: worker.runs.list(state="succeeded"))
        assert (await worker.runs.get(handle.id)).result == "done"


async def test_worker_that_started_during_an_outage_waits(
    make_runtime: Callable[..., aj.Runtime], rabbitmq_server: str, namespace: str, connection: Connection
) -> None:
    work = Topology(namespace).work_queue("work")
    async with Proxy(rabbitmq_server) as proxy:
        proxy.refuse()
        async with make_runtime("us", proxy.url) as late:
            async with make_runtime("eu"):
                proxy.heal()
                await until(lambda: REFUSAL in late.health.get("broker consume", ""))
                assert (await fetch_depths(connection, [work]))[work].consumers <= 1
            await until(lambda: not late.health)


async def test_copy_with_another_database_name_is_another_store(connect: Connect) -> None:
    await (await connect(EU))[0].join()
    with pytest.raises(TopologyMismatch, match=REFUSAL):
        await (await connect(EU._replace(database="staging")))[0].join()


async def test_workers_of_one_store_come_and_go(connect: Connect) -> None:
    async def restart_repeatedly() -> None:
        for _ in range(10):
            membership, connection = await connect(EU)
            await membership.join()
            await connection.close()

    await asyncio.gather(*(restart_repeatedly() for _ in range(3)))


async def test_only_one_of_two_simultaneous_stores_joins(connect: Connect) -> None:
    stores = [EU, US] * 3
    memberships = [(await connect(store))[0] for store in stores]
    errors = await asyncio.gather(*(membership.join() for membership in memberships), return_exceptions=True)
    assert [store for store, error in zip(stores, errors, strict=True) if error is None] in ([EU] * 3, [US] * 3)


@pytest.mark.parametrize("is_replaced", [True, False])
async def test_queue_that_is_deleted_before_the_consumer_starts(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, namespace: str, is_replaced: bool
) -> None:
    slow, _ = await connect(EU)
    fast, fast_connection = await connect(US)
    consume = slow._consume

    async def consume_late(channel: Any) -> None:
        monkeypatch.undo()
        if is_replaced:
            await fast.join()  # This deletes the queue, as it would if the slow worker had died.
        else:
            await delete_unused_queue(fast_connection, Topology(namespace).workers)
        await consume(channel)

    monkeypatch.setattr(slow, "_consume", consume_late)
    if is_replaced:
        with pytest.raises(TopologyMismatch, match=REFUSAL):
            await slow.join()
        await fast_connection.close()
    await slow.join()  # No stray consumer has kept the other store's queue in use.
    with pytest.raises(TopologyMismatch, match=REFUSAL):
        await (await connect(US))[0].join()


async def test_joining_again_restores_a_deleted_queue(connect: Connect, namespace: str) -> None:
    queue = Topology(namespace).workers
    membership, connection = await connect(EU)
    await membership.join()
    async with connection.temporary_channel() as channel:
        await channel.queue_delete(queue)
    await membership.join()
    await membership.join()
    assert (await fetch_depths(connection, [queue]))[queue].consumers == 1


async def test_doctor_reports_a_worker_that_is_locked_out(
    make_runtime: Callable[..., aj.Runtime], rabbitmq_server: str
) -> None:
    async def list_errors() -> list[str]:
        return [finding.message for finding in await client.diagnose() if finding.level == "error"]

    async def is_reported() -> bool:
        return any(REFUSAL in message for message in await list_errors())

    async def is_cleared() -> bool:
        return not await list_errors()

    async with Proxy(rabbitmq_server) as proxy:
        proxy.refuse()
        async with make_runtime("us", proxy.url), make_runtime("us").client() as client:
            async with make_runtime("eu"):
                proxy.heal()
                await becomes(is_reported)
            await becomes(is_cleared)


@pytest.mark.slow
async def test_command_exits_cleanly_and_a_killed_worker_frees_the_namespace(
    make_runtime: Callable[..., aj.Runtime],
    rabbitmq_server: str,
    namespace: str,
    connection: Connection,
    tmp_path: Path,
) -> None:
    (tmp_path / "app.py").write_text("import actorjobs as aj\nruntime = aj.Runtime(queues={'work': 1})\n")
    variables = {"BROKER_URL": rabbitmq_server, "NAMESPACE": namespace, "STORE_URL": "sqlite:///us.db"}
    environment = os.environ | {f"ACTORJOBS_{name}": value for name, value in variables.items()}
    work = Topology(namespace).work_queue("work")

    async def start(**options: Any) -> asyncio.subprocess.Process:
        command = [sys.executable, "-m", "actorjobs", "worker", "app:runtime"]
        return await asyncio.create_subprocess_exec(*command, cwd=tmp_path, env=environment, **options)

    async def is_consumed() -> bool:
        return bool((await fetch_depths(connection, [work]))[work].consumers)

    async def is_released() -> bool:
        return not await is_consumed()

    async with make_runtime("eu"):
        refused = await start(stderr=asyncio.subprocess.PIPE)
        _, errors = await refused.communicate()
    assert refused.returncode == 2  # A supervisor exits too, instead of restarting the process.
    assert REFUSAL in " ".join(errors.decode().split())
    assert b"Traceback" not in errors
    await becomes(is_released)
    process = await start()
    try:
        await becomes(is_consumed)
    finally:
        process.kill()
        await process.wait()
    await becomes(is_released)
    async with make_runtime("eu") as worker:
        await until(lambda: not worker.health)
