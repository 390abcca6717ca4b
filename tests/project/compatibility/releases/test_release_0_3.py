"""The values that release 0.3.0 was the first to store keep their meaning."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from datetime import UTC, datetime
from pathlib import Path

import pytest

import actorjobs as aj
from tests.project.compatibility.releases import jobs
from tests.project.compatibility.releases.stores import UPGRADED_AT, load_store, migrate, read_cases

pytestmark = pytest.mark.slow


@pytest.fixture
def clock() -> aj.VirtualClock:
    return aj.VirtualClock(UPGRADED_AT)


@pytest.fixture
async def store_url(every_server: str | None, tmp_path: Path) -> AsyncGenerator[str]:
    async with load_store("v0_3_0", every_server, tmp_path) as url:
        await migrate(url)
        yield url


@pytest.fixture
async def runtime(store_url: str, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    async with jobs.make_runtime(store_url, clock) as runtime:
        yield runtime


def assert_details_are_kept(meetings: list[jobs.Meeting]) -> None:
    """Check the values from the payload, the step, and the message."""
    assert meetings == [jobs.MEETING] * 3
    assert [meeting.starts_at.tzinfo for meeting in meetings] == [jobs.MEETING.starts_at.tzinfo] * 3
    assert [meeting.model_fields_set for meeting in meetings] == [{"starts_at"}] * 3


async def test_values_keep_their_time_zones_and_unset_fields(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    cases = await read_cases(runtime)
    await clock.advance(jobs.DELAY_SECONDS)
    for name in ("details, succeeded", "details, sleeping"):
        assert_details_are_kept(await jobs.meet.handle(cases[name].id).result())


async def test_encrypted_namespace_needs_its_key(store_url: str, clock: aj.VirtualClock) -> None:
    async with jobs.make_encrypted_runtime(store_url, clock, has_key=False).client():
        with pytest.raises(aj.errors.EncryptionKeyMissing):
            await jobs.meet.dispatch(jobs.MEETING)
    async with jobs.make_encrypted_runtime(store_url, clock) as runtime:
        [run] = await runtime.runs.list()
        await runtime.runs.send(run.id, "proposal", jobs.MEETING)
        await clock.settle()
        assert_details_are_kept(await jobs.meet.handle(run.id).result())


async def test_retry_restores_the_canceled_chain(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    last_link = (await read_cases(runtime))["canceled link b"]
    await runtime.runs.retry(last_link.id)
    await runtime.queues.resume("paused")
    await clock.advance(minutes=1)
    assert (await runtime.runs.get(last_link.id)).result == "canceled linkb"


async def test_latest_payload_is_replaced_and_waits(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    latest = await jobs.price.options(meta={"case": "latest price"}).dispatch(7, cents=3)
    await clock.advance(minutes=1)
    waiting = (await read_cases(runtime))["latest price"]
    assert (waiting.id, waiting.attempt) == (latest.id, 0)
    await clock.advance(jobs.DELAY_SECONDS)
    assert await latest.result() == 3


async def test_limit_stays_paused(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    await clock.advance(minutes=15)
    [attempt] = await runtime.runs.attempts((await read_cases(runtime))["paused"].id)
    assert attempt.started_at >= jobs.PAUSED_UNTIL


async def test_overtaken_dead_letter_is_refused(runtime: aj.Runtime) -> None:
    with pytest.raises(aj.RunStateConflict, match="later run"):
        await runtime.runs.retry((await read_cases(runtime))["overtaken"].id)


async def test_cron_range_is_readable(runtime: aj.Runtime) -> None:
    schedule = await runtime.schedules.get("weekend")
    assert schedule.next_at == datetime(2026, 1, 3, 9, tzinfo=UTC)
