from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest

pytest.register_assert_rewrite("tests.brokers.suite")

from actorjobs._brokers.rabbitmq import Declarer, Topology, connect_first, parse_broker_url  # noqa: E402
from actorjobs._brokers.rabbitmq.connection import Connection  # noqa: E402
from tests.brokers.harness import URL, Worker  # noqa: E402
from tests.brokers.recording import RecordingBroker  # noqa: E402
from tests.brokers.virtual_time import VirtualTime, settle  # noqa: E402


@pytest.fixture
async def connection(rabbitmq_server: str) -> AsyncGenerator[Connection]:
    """Yield a connection that is independent of any runtime."""
    async with connect_first(parse_broker_url(rabbitmq_server), name="test:connection") as connection:
        yield connection


@pytest.fixture
async def topology(connection: Connection, namespace: str) -> Topology:
    """Declare the topology for a single queue named `work`."""
    topology = Topology(namespace)
    declarer = Declarer(topology)
    await declarer.shared(connection)
    await declarer.queue(connection, "work")
    return topology


@pytest.fixture
async def rabbit(monkeypatch: pytest.MonkeyPatch) -> AsyncGenerator[RecordingBroker]:
    """Yield a recording broker for all connections, and run the test in virtual time."""
    broker = RecordingBroker()
    loop_errors: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: loop_errors.append(context))
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "open_connection", broker.open_connection)
        VirtualTime(patch)
        yield broker
        await settle()
    assert loop_errors == []
    assert broker.unknown_tags == []
    assert broker.open_links == []


@pytest.fixture
async def recorded_connection(rabbit: RecordingBroker) -> AsyncGenerator[Connection]:
    """Yield a connection to the recording broker."""
    async with connect_first(parse_broker_url(URL), name="actorjobs:test:") as connection:
        yield connection


@pytest.fixture
def short_ladder(monkeypatch: pytest.MonkeyPatch) -> None:
    """Omit most delay queues, whose declaration would dominate the cost of a test."""
    monkeypatch.setattr("actorjobs._brokers.rabbitmq.topology.LEVELS", 1)


@pytest.fixture
async def make_worker(rabbit: RecordingBroker, short_ladder: None) -> AsyncGenerator[Callable[..., Worker]]:
    """Yield a factory for workers on the recording broker, which a test has to start."""
    async with AsyncExitStack() as stack:

        def make(**settings: Any) -> Worker:
            worker = Worker(rabbit, **settings)
            stack.push_async_callback(worker.close)
            return worker

        yield make


@pytest.fixture
async def worker(make_worker: Callable[..., Worker]) -> Worker:
    """Return a worker that consumes the queue `work` from the recording broker."""
    worker = make_worker()
    await worker.start("work")
    return worker
