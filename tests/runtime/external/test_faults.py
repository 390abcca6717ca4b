"""Published jobs survive killed workers, database outages, and failed RabbitMQ nodes."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import count as numbers_from
from pathlib import Path
from urllib.parse import urlsplit

import pytest

import actorjobs as aj
from tests.brokers.pools import notifier_of, wait
from tests.runtime.external.app import count
from tests.runtime.external.support import (
    SECRET,
    Broker,
    echo,
    get_headers,
    login,
    open_broker,
    wait_until_finished,
    wait_until_recorded,
)
from tests.support import ROOT
from tests.support.rabbitmq.conftest import cluster, cluster_of_module, node, node_of_module
from tests.support.rabbitmq.nodes import Cluster, Node
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import TIMEOUT_SECONDS, answered, becomes, until

__all__ = ["cluster", "cluster_of_module", "node", "node_of_module"]


@asynccontextmanager
async def worker_process(broker: Broker, store: str, log: Path) -> AsyncGenerator[None]:
    """Run a worker process during the block, then send it SIGKILL."""
    settings = {"STORE_URL": store, "BROKER_URL": broker.url, "NAMESPACE": broker.namespace}
    environment = os.environ | {f"ACTORJOBS_{name}": value for name, value in settings.items()}
    command = (sys.executable, "-m", "actorjobs", "worker", "tests.runtime.external.app:runtime")
    with log.open("ab") as output:
        process = await asyncio.create_subprocess_exec(
            *command, env=environment, cwd=ROOT, stdout=output, stderr=output
        )
    try:
        yield
    finally:
        process.kill()
        await process.wait()


async def wait_until_succeeded(runtime: aj.Runtime, runs: int) -> None:
    """Wait for this many successful runs, for as long as their number keeps growing."""
    succeeded = 0

    async def has_grown() -> bool:
        nonlocal succeeded
        previous = succeeded
        succeeded = (await answered(runtime.runs.counts)).states[aj.RunState.SUCCEEDED]
        return succeeded > previous

    while succeeded < runs:
        await becomes(has_grown)


async def list_runs(runtime: aj.Runtime) -> list[aj.types.Run]:
    page = await runtime.runs.list(limit=1000)
    runs = list(page)
    while page.cursor is not None:
        page = await runtime.runs.list(limit=1000, cursor=page.cursor)
        runs += page
    return runs


@pytest.mark.long
async def test_kills_and_a_database_outage_neither_lose_nor_duplicate_a_job(
    broker: Broker, any_url: str, tmp_path: Path
) -> None:
    total = 3000 if any_url.startswith("postgres") else 1000
    for start in range(0, total, 100):
        await asyncio.gather(
            *(broker.publish("external:count", {"number": number}) for number in range(start, start + 100))
        )
    log = tmp_path / "worker.log"
    async with broker.runtime(store=any_url).client() as client, Proxy(any_url) as database:
        for kill in (1, 2, 3):
            async with worker_process(broker, database.url, log):
                await wait_until_succeeded(client, kill * total // 6)
        async with worker_process(broker, database.url, log):
            await wait_until_succeeded(client, 4 * total // 6)
            database.refuse()
            database.reset()
            await broker.publish("external:count", {"number": total})
            await asyncio.sleep(5)  # The length of the outage.
            database.heal()
            await wait_until_succeeded(client, total + 1)
            await broker.wait_for_depth(broker.work, 0)
        runs = await list_runs(client)
    assert sorted(run.result for run in runs) == list(range(total + 1))
    assert any(run.attempt > 1 for run in runs)
    assert await broker.depth(broker.rejected) == 0


async def test_message_stays_in_rabbitmq_while_the_database_is_down(
    broker: Broker, postgres_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "actorjobs.broker")
    monkeypatch.setattr("actorjobs._brokers.rabbitmq.intake.RETRY_DELAY", 0.05)
    async with (
        Proxy(postgres_url) as database,
        Proxy(broker.url) as rabbitmq,
        broker.runtime(store=database.url, broker=rabbitmq.url) as worker,
    ):
        database.refuse()
        database.reset()
        await broker.publish("external:echo", {"text": "a"})
        await until(lambda: "job messages" in worker.health)
        # RabbitMQ requeues the message only if it is still unacknowledged.
        rabbitmq.refuse()
        rabbitmq.reset()
        await broker.wait_for_depth(broker.work, 1)
        rabbitmq.heal()
        await until(lambda: "job messages" in worker.health)
        database.heal()
        await wait_until_succeeded(worker, 1)
        # The first delivery can still commit the run, which then succeeds before the redelivery.
        await until(lambda: "Processing job messages" in caplog.messages)
        assert [run.result for run in await worker.runs.list()] == ["a"]
        assert "job messages" not in worker.health
    assert await broker.depth(broker.rejected) == 0


async def record_another_job(broker: Broker, worker: aj.Runtime) -> None:
    async with broker.producer() as producer:
        # The message of a delayed job is acknowledged as soon as its run is recorded.
        await producer.dispatch(echo.options(delay=3600).envelope("second"))
    # With a prefetch count of 2, a third delivery proves that RabbitMQ has that acknowledgment.
    await broker.publish(echo.name, {"text": "third"})
    await wait_until_recorded(worker, 2)


async def finish_a_backlog(broker: Broker, worker: aj.Runtime) -> None:
    """End attempts while more runs are waiting. An idle pool releases no message for an attempt."""
    handles = [await worker.dispatch(wait) for _ in range(10)]
    await until(lambda: len(broker.latch.started) == 2)
    broker.latch.is_open.set()
    for handle in handles:
        await handle.result(timeout=TIMEOUT_SECONDS)


async def drain_the_paused_queue(broker: Broker, worker: aj.Runtime) -> None:
    await worker.queues.pause("work")
    for _ in range(10):
        await broker.publish(echo.name, {"text": "paused"})
    await wait_until_recorded(worker, 10)
    await worker.queues.resume("work")


async def shut_down(broker: Broker, worker: aj.Runtime) -> None:
    await worker.close()


@pytest.mark.parametrize("acknowledge", [record_another_job, finish_a_backlog, drain_the_paused_queue, shut_down])
async def test_unrecorded_message_is_redelivered_after_a_later_one_is_acknowledged(
    broker: Broker, monkeypatch: pytest.MonkeyPatch, acknowledge: Callable[[Broker, aj.Runtime], Awaitable[None]]
) -> None:
    """Only the second worker can record the first job, so the job must still be in RabbitMQ."""

    async def stall_first(envelope: aj.Envelope, call_next: aj.types.DispatchNext) -> aj.types.Accepted:
        if envelope.job == login.name:
            stalled.set()
            await asyncio.Event().wait()
        return await call_next(envelope)

    monkeypatch.setattr("actorjobs._runtime.external.recorder.RECORD_TIMEOUT", 3600.0)
    stalled = asyncio.Event()
    async with broker.runtime(queues={"work": 2}, dispatch_middleware=[stall_first]) as worker:
        await broker.publish(login.name, {"userName": "ada", "password": SECRET})
        await until(stalled.is_set)
        await acknowledge(broker, worker)
    async with broker.runtime() as successor:
        await becomes(lambda: successor.runs.list(job=login.name, state="succeeded"))


async def test_purge_loses_only_unrecorded_jobs(broker: Broker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._brokers.rabbitmq.depth.INTERVAL", 3600.0)  # It would record the jobs.
    async with broker.runtime(queues={"work": 1}) as worker:
        await broker.publish("brokers:wait")
        await until(lambda: broker.latch.started)
        for _ in range(5):
            await echo.dispatch("dispatched")
            await broker.publish("external:echo", {"text": "unrecorded"})
        await broker.wait_for_depth(broker.work, 10)
        await broker.channel.queue_purge(broker.work)
        broker.latch.is_open.set()
        await broker.publish("external:echo", {"text": "later"})
        results = sorted(run.result for run in await wait_until_finished(worker, 2))
    assert results == [*["dispatched"] * 5, "done", "later"]


async def test_memory_alarm_fails_dispatches_and_is_diagnosed(node: Node, sqlite_url: str) -> None:
    async def has_alarm_finding() -> bool:
        return any("blocking publishers" in finding.message for finding in await client.diagnose())

    async def dispatches() -> bool:
        try:
            await producer.dispatch(envelope)
        except aj.errors.BrokerUnavailable:
            return False
        return True

    envelope = echo.envelope("a")
    async with open_broker(node.url, "alarm", sqlite_url) as broker, broker.producer() as producer:
        async with broker.runtime().client() as client:
            assert not await has_alarm_finding()
            await node.set_alarm(True)
            try:
                # RabbitMQ announces the alarm in response to the first message, which it does not confirm.
                with pytest.raises(aj.errors.BrokerUnavailable, match="may have been published"):
                    await producer.dispatch(envelope)
                with pytest.raises(aj.errors.BrokerUnavailable, match=r"low on memory.*Nothing was dispatched"):
                    await producer.dispatch(echo, "refused")
                await becomes(has_alarm_finding)
            finally:
                await node.set_alarm(False)
            await becomes(dispatches)
            assert not await has_alarm_finding()
        messages = await broker.depth(broker.work)
        async with broker.runtime() as worker:
            assert [run.id for run in await wait_until_finished(worker, messages)] == [envelope.id]


async def test_invalid_messages_do_not_stop_a_queue_during_an_alarm(node: Node, sqlite_url: str) -> None:
    invalid = {b"invalid %d" % number for number in range(10)}
    async with open_broker(node.url, "invalid", sqlite_url) as broker:
        for body in invalid:
            await broker.emit("order.created", body)
            await broker.publish(echo.name, {"text": "valid"})
    await node.set_alarm(True)
    try:
        async with open_broker(node.url, "invalid", sqlite_url) as broker, broker.runtime(queues={"work": 1}) as worker:
            await wait_until_succeeded(worker, len(invalid))
            while invalid:
                message = await broker.take(broker.rejected)
                invalid.discard(message.body)
                for death in get_headers(message)["x-death"]:
                    assert (death["exchange"], death["routing-keys"]) == ("invalid", ["order.created"])
    finally:
        await node.set_alarm(False)


async def test_confirmed_jobs_survive_the_loss_of_the_queue_leader(cluster: Cluster, postgres_url: str) -> None:
    async with open_broker(cluster.nodes[0].url, "failover", postgres_url) as setup:
        leader = await cluster.leader_of(setup.work)
    survivor = next(node for node in cluster.nodes if node is not leader)
    credentials = urlsplit(leader.url).netloc.rpartition("@")[0]
    numbers = numbers_from(1)  # The first attempt of count(0) never ends.
    confirmed: dict[str, int] = {}
    is_publishing = True

    async def publish(producer: aj.Producer) -> None:
        while is_publishing:
            number = next(numbers)
            envelope = count.envelope(number)
            while envelope.id not in confirmed:
                try:
                    confirmed[(await producer.dispatch(envelope)).id] = number
                except aj.errors.BrokerUnavailable:
                    await asyncio.sleep(0.1)
            await asyncio.sleep(0.02)

    async with (
        open_broker(survivor.url, "failover", postgres_url) as broker,
        Proxy(survivor.url) as to_survivor,
    ):
        # Both clients start on the leader, so that they lose their connections too.
        to_survivor.refuse()
        url = f"amqp://{credentials}@127.0.0.1:{leader.port},127.0.0.1:{to_survivor.port}/"
        async with (
            broker.runtime(count, broker=url, queues={"work": 10}) as worker,
            aj.Producer(url, namespace="failover") as producer,
        ):
            async with asyncio.TaskGroup() as group:
                for _ in range(5):
                    group.create_task(publish(producer))
                await until(lambda: len(confirmed) >= 200)
                to_survivor.heal()
                leader.kill()
                before = len(confirmed)
                await until(lambda: len(confirmed) >= before + 200)
                is_publishing = False
            await wait_until_succeeded(worker, len(confirmed))
            await broker.wait_for_depth(broker.work, 0)
            assert {run.id: run.result for run in await list_runs(worker)} == confirmed
            assert notifier_of(worker).stats.external_jobs["rejected"] == 0

            await until(lambda: not worker.health)
            handles = [await worker.dispatch(wait) for _ in range(40)]
            await until(lambda: len(broker.latch.started) == 10)
            await broker.wait_for_depth(broker.work, 30)
            broker.latch.is_open.set()
            for handle in handles:
                await handle.result(timeout=TIMEOUT_SECONDS)
            await broker.wait_for_depth(broker.work, 0)
