"""The work that RabbitMQ adds to a run, measured in tasks and requests."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import contextmanager, suppress
from typing import Any

import aiormq
import pytest

import actorjobs as aj
from actorjobs._brokers.rabbitmq import Declarer, connect_first, notifications, parse_broker_url
from tests.brokers.pools import notifier_of, quick
from tests.brokers.rabbitmq.test_message_counts import NEVER, consumer_of, namespace, without_timers
from tests.support.rabbitmq.conftest import node, node_of_module
from tests.support.rabbitmq.nodes import Node
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

__all__ = ["namespace", "node", "node_of_module", "without_timers"]


@pytest.fixture
def options(postgres_url: str, rabbitmq_server: str, namespace: str, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    monkeypatch.setattr(notifications, "MAX_CHANNEL_AGE", NEVER)
    return {"store": postgres_url, "broker": rabbitmq_server, "namespace": namespace, "jobs": [quick]}


@contextmanager
def record_tasks() -> Generator[set[str]]:
    """Yield the names of the functions in the broker or its driver that start as tasks."""
    names: set[str] = set()

    def create_task(work: Any, **options: Any) -> asyncio.Task[Any]:
        if work.cr_frame.f_globals["__name__"].startswith(("aiormq", "actorjobs._brokers")):
            names.add(work.__name__)
        return asyncio.Task(work, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.get_running_loop(), "create_task", create_task)
        yield names


async def dispatch_and_flush(runtime: aj.Runtime) -> None:
    await runtime.dispatch(quick)
    await until(notifier_of(runtime)._publisher.is_idle.is_set)


async def test_run_needs_only_the_task_that_delivers_its_message(options: dict[str, Any]) -> None:
    async def perform() -> None:
        received = consumer.received
        await (await worker.dispatch(quick)).result(timeout=TIMEOUT_SECONDS)
        await until(notifier_of(worker)._publisher.is_idle.is_set)
        await until(lambda: consumer.received > received and not consumer._ledger.held)

    async with aj.Runtime(**options) as worker:
        consumer = consumer_of(worker)
        await perform()
        with record_tasks() as tasks:
            await perform()
    assert tasks == {"_on_message"}


@pytest.mark.parametrize("step", ["shared", "queue"])
async def test_store_notifies_until_the_queue_is_declared(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    declare = getattr(Declarer, step)
    is_declaring = asyncio.Event()
    may_declare = asyncio.Event()

    async def declare_slowly(*args: Any) -> None:
        is_declaring.set()
        await may_declare.wait()
        await declare(*args)

    monkeypatch.setattr(Declarer, step, declare_slowly)
    async with aj.Runtime(**options).client() as client:
        notifier = notifier_of(client)
        notified: list[str] = []
        monkeypatch.setattr(notifier._store, "notify", lambda queue, _runs: notified.append(queue))
        for connections in (1, 2):
            await until(lambda connections=connections: notifier._publishing.connections == connections)
            await client.dispatch(quick)
            await until(is_declaring.is_set)
            await client.dispatch(quick)
            may_declare.set()
            await until(notifier._publisher.is_idle.is_set)
            await dispatch_and_flush(client)
            assert notified == ["work"] * 2 * connections
            assert notifier.stats.notifications["published"] == 3 * connections
            is_declaring.clear()
            may_declare.clear()
            assert notifier._publishing.connection is not None
            await notifier._publishing.connection.close()


async def test_stalled_publish_times_out_and_reconnects(
    options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with aj.Runtime(**options).client() as client:
        notifier = notifier_of(client)
        await dispatch_and_flush(client)
        with monkeypatch.context() as patch:
            patch.setattr(notifications, "TIMEOUT_SECONDS", 0.01)
            patch.setattr(aiormq.Channel, "basic_publish", lambda *_args, **_options: asyncio.Event().wait())
            await client.dispatch(quick)
            await until(lambda: notifier._publishing.connections == 2)
        await dispatch_and_flush(client)
        assert notifier.stats.notifications["published"] == 2


async def test_blocked_check_neither_swallows_nor_invents_a_cancellation(node: Node) -> None:
    async def check_during_cleanup() -> bool:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return await connection.is_blocked()

    async with connect_first(parse_broker_url(node.url), name="test:blocked") as connection:
        assert not await connection.is_blocked()
        await node.set_alarm(True)
        try:
            await connection.has_alarm()
            await becomes(connection.is_blocked)
            checking = asyncio.create_task(connection.is_blocked())
            cleaning = asyncio.create_task(check_during_cleanup())
            await asyncio.sleep(0)
            checking.cancel()
            cleaning.cancel()
            assert await cleaning
            assert checking.cancelled()
        finally:
            await node.set_alarm(False)
