"""Jobs that call Dramatiq actors during a migration."""

from __future__ import annotations

import asyncio
import threading
import time
from typing import Any

import dramatiq
import pytest
from dramatiq.brokers.stub import StubBroker
from dramatiq.middleware import CurrentMessage, Retries

import actorjobs as aj
from actorjobs.integrations.dramatiq import call_actor
from actorjobs.testing.harness import JobHarness
from tests.support.waiting import until

broker = StubBroker()


def message() -> str:
    current = CurrentMessage.get_current_message()
    assert current is not None
    return f"{current.message_id} {current.actor_name} {current.args[0]} {current.options['retries']}"


@dramatiq.actor(broker=broker)
def plain(email: str) -> str:
    return message()


@dramatiq.actor(broker=broker)
async def waits(email: str) -> str:
    await asyncio.sleep(0)
    return message()


@dramatiq.actor(broker=broker)
async def fails_once(email: str) -> str:
    if message().endswith("0"):
        raise dramatiq.errors.Retry("not yet", delay=10)
    return message()


@aj.job("mail:plain")
def call_plain(email: str) -> str:
    return call_actor(plain, email)


@aj.job("mail:waits", isolation="process")
def call_waits(email: str) -> str:
    return call_actor(waits, email)


@aj.job("mail:fails-once")
def call_fails_once(email: str) -> str:
    return call_actor(fails_once, email)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("job", "actor", "retries"),
    [(call_plain, "plain", 0), (call_waits, "waits", 0), (call_fails_once, "fails_once", 1)],
)
async def test_actor_runs_inside_a_job(job: Any, actor: str, retries: int, sqlite_url: str) -> None:
    async with aj.Runtime(jobs=[job], store=sqlite_url):
        run = await job.dispatch("ada@example.org")
        assert await run.result(timeout=60) == f"{run.id} {actor} ada@example.org {retries}"
    assert CurrentMessage.get_current_message() is None


@pytest.mark.slow
async def test_retry_without_a_delay_uses_the_backoff() -> None:
    @dramatiq.actor(broker=broker)
    def settle() -> None:
        raise dramatiq.errors.Retry

    @aj.job("payments:settle", retry=aj.Retry(3, aj.Fixed(600)))
    def call_settle() -> None:
        call_actor(settle)

    async with JobHarness(call_settle, store="sqlite://") as harness:
        handle = await call_settle.dispatch()
        await harness.advance(599)
        assert (await handle.run()).attempt == 1
        await harness.advance(2)
        assert (await handle.run()).attempt == 2


def count_dramatiq_calls(actor: dramatiq.Actor[[], None], calls: list[None]) -> int:
    """Run an actor on a Dramatiq worker until it stops being retried."""
    actor.send()
    worker = dramatiq.Worker(actor.broker, worker_threads=1, worker_timeout=10)
    worker.start()
    try:
        actor.broker.join(actor.queue_name, fail_fast=False)
    finally:
        worker.stop()
    return len(calls)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("options", "defaults", "error", "expected"),
    [
        ({"max_retries": 0}, {}, OSError(), 1),
        ({"max_retries": 2}, {"max_retries": 0}, OSError(), 3),
        ({"max_retries": 1}, {}, dramatiq.Retry(delay=1), 2),
        ({"max_retries": 1, "throws": KeyError}, {}, OSError(), 2),
        ({"throws": (OSError,), "retry_when": lambda retries, error: True}, {}, ConnectionError(), 1),
        ({"max_retries": 0, "retry_when": lambda retries, error: retries < 2}, {}, OSError(), 3),
        ({}, {"max_retries": 1}, OSError(), 2),
        ({"max_retries": 3}, {"retry_when": lambda retries, error: False}, OSError(), 1),
        ({}, None, OSError(), 1),
    ],
)
async def test_actor_is_retried_as_often_as_in_dramatiq(
    options: dict[str, Any], defaults: dict[str, Any] | None, error: Exception, expected: int
) -> None:
    calls: list[None] = []
    middleware = [] if defaults is None else [Retries(min_backoff=1, max_backoff=1, **defaults)]

    @dramatiq.actor(broker=StubBroker(middleware=middleware), **options)
    def charge() -> None:
        calls.append(None)
        raise error

    @aj.job("payments:charge", retry=aj.Retry(10, aj.Fixed(1)))
    def call_charge() -> None:
        call_actor(charge)

    async with JobHarness(call_charge, store="sqlite://") as harness:
        handle = await call_charge.dispatch()
        await harness.advance(20)
        assert len(calls) == expected
        run = await handle.run()
        assert run.state == "dead_lettered"
        assert type(error).__name__ in run.errors[-1].message

        await harness.runtime.runs.retry(handle.id)
        await harness.advance(20)
        assert len(calls) == 2 * expected
    calls.clear()
    assert await asyncio.to_thread(count_dramatiq_calls, charge, calls) == expected


@pytest.mark.slow
async def test_job_bounds_the_retries_of_its_actor() -> None:
    calls: list[None] = []

    @dramatiq.actor(broker=broker, max_retries=None)
    def refund() -> None:
        calls.append(None)
        raise OSError

    @aj.job("payments:refund", retry=aj.Retry(2, aj.Fixed(1)))
    def call_refund() -> None:
        call_actor(refund)

    async with JobHarness(call_refund, store="sqlite://") as harness:
        await call_refund.dispatch()
        await harness.advance(20)
    assert len(calls) == 2


@pytest.mark.slow_variants
@pytest.mark.parametrize("signal", [aj.Snooze(5), aj.RetryLater(5), ExceptionGroup("tasks", [aj.Snooze(5)])])
async def test_actor_without_retries_can_control_its_run(signal: Exception) -> None:
    signals = [signal]

    @dramatiq.actor(broker=StubBroker(), max_retries=0, throws=Exception)
    def poll() -> str:
        if signals:
            raise signals.pop()
        return "ready"

    @aj.job("exports:poll")
    def call_poll() -> str:
        return call_actor(poll)

    async with JobHarness(call_poll, store="sqlite://") as harness:
        handle = await call_poll.dispatch()
        await harness.advance(6)
        assert (await handle.run()).result == "ready"


async def test_error_during_a_shutdown_does_not_dead_letter_the_run(sqlite_url: str) -> None:
    started = threading.Event()

    @dramatiq.actor(broker=StubBroker(), max_retries=0)
    def upload() -> None:
        started.set()
        while aj.current_context().cancel_reason is None:
            time.sleep(0.01)
        raise ConnectionError

    @aj.job("files:upload")
    def call_upload() -> None:
        call_actor(upload)

    runtime = aj.Runtime(jobs=[call_upload], store=sqlite_url, grace=0)
    async with runtime:
        handle = await call_upload.dispatch()
        await until(started.is_set)
    async with runtime.client():
        run = await runtime.runs.get(handle.id)
    assert (run.state, run.failures) == ("queued", 0)


async def test_last_attempt_keeps_the_original_error() -> None:
    @dramatiq.actor(broker=StubBroker(), max_retries=0)
    def charge() -> None:
        raise KeyError

    @aj.job("payments:charge", retry=aj.Retry(attempts=1))
    def call_charge() -> None:
        call_actor(charge)

    async with JobHarness(call_charge, store="sqlite://") as harness:
        handle = await call_charge.dispatch()
        await harness.drain()
        assert (await handle.run()).errors[-1].name == "KeyError"
