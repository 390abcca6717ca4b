"""Broker sessions: reconnection, fatal startup errors and cleanup."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator
from contextlib import suppress
from itertools import accumulate
from random import Random
from typing import Any
from urllib.parse import quote, urlsplit

import aio_pika
import pytest

import actorjobs as aj
from actorjobs._brokers.rabbitmq import parse_broker_url
from actorjobs._brokers.rabbitmq.connection import Connection, Session, Work
from actorjobs._support.clock import SystemClock
from actorjobs.errors import BrokerUnavailable
from tests.brokers.pools import is_listening, notifier_of, quick
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import TIMEOUT_SECONDS, until

UNREACHABLE = "amqp://user:s3cr3t-w0rd@127.0.0.1:1/"


class FastClock(SystemClock):
    """A clock that records each sleep and returns immediately."""

    def __init__(self) -> None:
        self.slept: list[float] = []

    async def sleep(self, seconds: float) -> None:
        self.slept.append(seconds)
        await asyncio.sleep(0)


async def block_forever(connection: Connection) -> None:
    await asyncio.Event().wait()


def make_session(url: str, work: Work = block_forever, *, clock: SystemClock | None = None, seed: int = 1) -> Session:
    return Session(
        role="test",
        url=parse_broker_url(url),
        name="test",
        work=work,
        clock=clock or SystemClock(),
        random=Random(seed),
    )


@pytest.fixture
async def proxy(rabbitmq_server: str) -> AsyncGenerator[Proxy]:
    async with Proxy(rabbitmq_server) as proxy:
        yield proxy


@pytest.fixture
def options(sqlite_url: str, namespace: str) -> dict[str, Any]:
    return {"store": sqlite_url, "namespace": namespace, "jobs": [quick], "queues": {"work": 2}, "grace": 1.0}


def other_tasks() -> set[str]:
    return {task.get_name() for task in asyncio.all_tasks() if task is not asyncio.current_task()}


def no_tasks_leaked(before: set[str]) -> bool:
    """Return whether every actorjobs task created since `before` has finished."""
    return not [name for name in other_tasks() - before if "actorjobs" in name]


# --- reconnecting ----------------------------------------------------------------------------------------------------


async def test_backoff_doubles_up_to_a_limit_with_jitter() -> None:
    delays: list[list[float]] = []
    for seed in (1, 2):
        clock = FastClock()
        session = make_session(UNREACHABLE, clock=clock, seed=seed)
        session.start()
        await until(lambda clock=clock: len(clock.slept) >= 20)
        await session.stop()
        for number, delay in enumerate(clock.slept):
            limit = min(5, 0.2 * 2**number)
            assert limit / 4 <= delay <= limit
        delays.append(clock.slept[:20])
    assert not set(delays[0]) & set(delays[1])
    assert max(delays[0] + delays[1]) > 2.5


async def test_connects_to_the_only_reachable_host(rabbitmq_server: str) -> None:
    login, _, host = rabbitmq_server.rpartition("@")
    for seed in range(5):
        session = make_session(f"{login}@127.0.0.1:1,127.0.0.1:2,{host}", seed=seed)
        session.start()
        await until(lambda session=session: session.connection is not None)
        assert session.connections == 1
        await session.stop()


async def test_pending_first_attempt_is_not_a_health_error(rabbitmq_server: str) -> None:
    async def work(connection: Connection) -> None:
        session.ready()
        await block_forever(connection)

    session = make_session(rabbitmq_server, work)
    assert session.health is None
    assert "not connected" in repr(session)
    session.start()
    await session.wait_for_first_attempt()
    assert session.health is None
    assert "not connected" not in repr(session)
    await session.stop()


async def test_connection_error_names_every_host_but_not_the_password() -> None:
    session = make_session("amqp://u:s3cr3t-w0rd@127.0.0.1:1,127.0.0.1:2/")
    session.start()
    await session.wait_for_first_attempt()
    health = session.health or ""
    assert "127.0.0.1:1" in health
    assert "127.0.0.1:2" in health
    assert "s3cr3t" not in health + repr(session)
    await session.stop()


async def test_work_restarts_on_each_connection(proxy: Proxy) -> None:
    seen: list[Connection] = []

    async def work(connection: Connection) -> None:
        seen.append(connection)
        session.ready()
        await asyncio.Event().wait()

    session = make_session(proxy.url, work)
    session.start()
    for number in (1, 2, 3):
        await until(lambda number=number: len(seen) == number and session.health is None)
        proxy.reset()
        await until(lambda: session.health is not None)
    await session.stop()
    assert len(set(map(id, seen))) == len(seen)


async def test_failing_work_causes_a_reconnect(rabbitmq_server: str, caplog: pytest.LogCaptureFixture) -> None:
    calls = 0

    async def work(_connection: Connection) -> None:
        nonlocal calls
        calls += 1
        if calls < 3:
            raise ZeroDivisionError("a bug")
        session.ready()
        await asyncio.Event().wait()

    session = make_session(rabbitmq_server, work, clock=FastClock())
    session.start()
    await until(lambda: calls == 3)
    assert caplog.text.count("ZeroDivisionError: a bug") >= 2
    await session.stop()


async def test_stop_succeeds_while_a_connection_is_closing(
    rabbitmq_server: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_closing = asyncio.Event()
    close = Connection.close

    async def closing(connection: Connection) -> None:
        is_closing.set()
        await close(connection)

    async def fail(_connection: Connection) -> None:
        raise BrokerUnavailable("Simulated failure.")

    monkeypatch.setattr(Connection, "close", closing)
    for _ in range(3):
        is_closing.clear()
        session = make_session(rabbitmq_server, fail, clock=FastClock())
        session.start()
        await is_closing.wait()
        await asyncio.wait_for(session.stop(), TIMEOUT_SECONDS)


# --- starting a worker -----------------------------------------------------------------------------------------------


def with_password(url: str, password: str) -> str:
    parts = urlsplit(url)
    host = parts.netloc.rpartition("@")[2]
    return parts._replace(netloc=f"{quote(parts.username or 'guest')}:{password}@{host}").geturl()


async def test_wrong_password_fails_startup_without_leaking_tasks(
    rabbitmq_server: str, options: dict[str, Any]
) -> None:
    before = other_tasks()
    runtime = aj.Runtime(broker=with_password(rabbitmq_server, "s3cr3t-w0rd"), **options)
    with pytest.raises(BrokerUnavailable, match="Authentication failed for user") as caught:
        await runtime.open()
    assert "s3cr3t" not in str(caught.value)
    assert no_tasks_leaked(before)


async def test_missing_virtual_host_fails_startup(rabbitmq_server: str, options: dict[str, Any]) -> None:
    runtime = aj.Runtime(broker=urlsplit(rabbitmq_server)._replace(path="/not-there").geturl(), **options)
    with pytest.raises(BrokerUnavailable, match="not-there"):
        await runtime.open()


async def test_worker_starts_without_the_broker_and_connects_later(proxy: Proxy, options: dict[str, Any]) -> None:
    proxy.refuse()
    async with aj.Runtime(broker=proxy.url, **options) as worker:
        assert {"broker publish", "broker consume"} <= set(worker.health)
        handle = await quick.dispatch()
        proxy.heal()
        assert await handle.result(timeout=60) == "done"
        await until(lambda: not worker.health)


# --- closing ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "state",
    [
        "refused",
        "silent",
        "connected",
        "reset",
        "with notifications",
        "just reset",
        pytest.param("gone silent", marks=pytest.mark.long),
    ],
)
async def test_closing_leaks_no_tasks(state: str, proxy: Proxy, options: dict[str, Any]) -> None:
    before = other_tasks()
    if state == "refused":
        proxy.refuse()
    if state == "silent":
        proxy.black_hole()
    runtime = aj.Runtime(broker=proxy.url, **options)
    opening = asyncio.create_task(runtime.open())
    if state == "silent":
        await asyncio.sleep(0.3)
        opening.cancel()
        with suppress(asyncio.CancelledError):
            await opening
    else:
        await opening
    if state in ("connected", "reset", "with notifications", "just reset", "gone silent"):
        await until(lambda: is_listening(runtime))
    if state == "reset":
        proxy.refuse()
        proxy.reset()
        await until(lambda: "broker consume" in runtime.health)
    if state in ("with notifications", "refused"):
        for _ in range(20):
            await quick.dispatch()
    if state == "just reset":
        proxy.reset()
    if state == "gone silent":
        proxy.black_hole()
    await runtime.close()
    assert no_tasks_leaked(before)


async def test_short_lived_client_flushes_and_leaks_no_tasks(
    rabbitmq_server: str, options: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    # A busy broker can take longer than the default to create the queues.
    monkeypatch.setattr("actorjobs._brokers.rabbitmq.notifier.FLUSH_TIMEOUT", 60)
    before = other_tasks()
    async with aj.Runtime(broker=rabbitmq_server, **options).client() as client:
        await client.dispatch(quick)
        notifier = notifier_of(client)
    assert notifier.stats.notifications["published"] == 1
    assert no_tasks_leaked(before)


# --- the password ----------------------------------------------------------------------------------------------------


async def test_password_appears_in_no_log_line_or_repr(
    rabbitmq_server: str, proxy: Proxy, options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    password = urlsplit(rabbitmq_server).password or ""
    assert len(password) > 4
    with caplog.at_level(logging.DEBUG):
        async with aj.Runtime(broker=proxy.url, **options) as worker:
            notifier = notifier_of(worker)
            await quick.dispatch()
            proxy.refuse()
            proxy.reset()
            await until(lambda: "broker consume" in worker.health)
            texts = [repr(item) for item in (worker, notifier, notifier._consuming, notifier.url)]
            texts += [str(notifier.url), *worker.health.values()]
        rejected = aj.Runtime(broker=with_password(rabbitmq_server, "s3cr3t-w0rd"), **options)
        with pytest.raises(BrokerUnavailable) as error:
            await rejected.open()
    texts += [str(error.value), *(logging.Formatter().format(record) for record in caplog.records)]
    assert not [line for line in texts if password in line or "s3cr3t" in line]


@pytest.mark.slow
async def test_reconnects_are_spread_out_across_a_fleet() -> None:
    """Forty processes lose the broker simultaneously, and it returns after five seconds."""
    reconnects: list[float] = []
    for seed in range(40):
        clock = FastClock()
        session = make_session(UNREACHABLE, clock=clock, seed=seed)
        session.start()
        await until(lambda clock=clock: sum(clock.slept) > 5)
        await session.stop()
        reconnects.append(next(at for at in accumulate(clock.slept) if at > 5))
    busiest = max(sum(at <= other < at + 0.25 for other in reconnects) for at in reconnects)
    assert busiest <= 15
    assert max(reconnects) - min(reconnects) > 1.0


async def test_application_can_share_the_connection(rabbitmq_server: str, options: dict[str, Any]) -> None:
    async with aj.Runtime(broker=rabbitmq_server, **options) as runtime:
        await until(lambda: runtime.broker.connection is not None)
        channel = await runtime.broker.connection.channel()
        queue = await channel.declare_queue(exclusive=True)
        for number in range(20):
            run = await runtime.dispatch(quick)
            await channel.default_exchange.publish(aio_pika.Message(b"custom"), routing_key=queue.name)
            await run.result(timeout=60)
            message = await queue.get(timeout=60)
            assert message.body == b"custom", number
            await message.ack()
        await channel.close()
        run = await runtime.dispatch(quick)
        await run.result(timeout=60)
        assert runtime.health == {}
    async with aj.Runtime(**options).client() as client:
        assert client.broker.connection is None
