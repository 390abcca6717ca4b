"""Jobs that call Dramatiq actors during a migration."""

from __future__ import annotations

import asyncio
from typing import Any

import dramatiq
import pytest
from dramatiq.brokers.stub import StubBroker
from dramatiq.middleware import CurrentMessage

import actorjobs as aj
from actorjobs.integrations.dramatiq import call_actor
from actorjobs.testing.harness import JobHarness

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
