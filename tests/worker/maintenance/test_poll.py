"""The query that a worker polls with once per second."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path
from random import Random

import pytest

import actorjobs as aj
from actorjobs._brokers.notifier import Notifier
from actorjobs._model.claims import Claim, ClaimRequest, release_claim
from actorjobs._store.queues import poll as poll
from actorjobs._store.queues import state as queues
from actorjobs._store.store import Store
from actorjobs._support.clock import SystemClock
from actorjobs._worker.liveness.lock_file import new_worker
from tests.support.waiting import becomes, until


@aj.job("poll:quick", queue="quick")
async def quick(number: int) -> int:
    return number


@aj.job("poll:endless", queue="endless")
async def endless() -> None:
    await asyncio.sleep(3600)


def new_runtime(url: str) -> aj.Runtime:
    return aj.Runtime(store=url, jobs=[quick, endless], queues={"quick": 2, "endless": 2}, grace=0)


async def test_worker_applies_scale_cancel_and_pause_requests(every_url: str) -> None:
    async with new_runtime(every_url).client() as client:
        await client.queues.scale("quick", 5)
        async with new_runtime(every_url) as worker:
            await until(lambda: worker.statistics()["quick"].concurrency == 5)
            await client.queues.scale("quick", 1)
            await until(lambda: worker.statistics()["quick"].concurrency == 1)
            run = await worker.dispatch(endless.envelope())
            await until(lambda: worker.statistics()["endless"].busy)
            await client.runs.cancel(run.id)
            await until(lambda: not worker.statistics()["endless"].busy)
            await client.queues.pause("quick")

            async def is_paused() -> bool:
                handle = await worker.dispatch(quick.envelope(1))
                await asyncio.sleep(0.2)
                return (await client.runs.get(handle.id)).state is aj.RunState.QUEUED

            await becomes(is_paused)


@pytest.mark.slow
async def test_runs_are_found_without_a_notification(every_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate a process that dies between the commit and the notification."""
    monkeypatch.setattr(Store, "notify", lambda *_: None)
    async with new_runtime(every_url), new_runtime(every_url).client() as client:
        for delay in (0, 0.3, 2):
            handle = await client.dispatch(quick.options(delay=delay).envelope(7))
            assert await handle.result(timeout=60) == 7


async def test_poll_finds_runs_with_limits_unknown_to_the_worker(every_url: str) -> None:
    """The previous version of the application had a limit on the queue."""
    previous = aj.Runtime(store=every_url, jobs=[quick], queues={"quick": aj.Queue(2, limit=aj.Concurrency(1))})
    async with previous.client():
        handle = await previous.dispatch(quick.envelope(7))
    async with new_runtime(every_url) as worker:
        assert await worker.runs.wait(handle.id, 60)


@aj.job("poll:single", queue="quick", limits=[aj.Concurrency(1, key="customer", by="customer")])
async def single(customer: int) -> None: ...


@aj.job("poll:hourly", queue="quick", limits=[aj.Rate(1, per=3600)])
async def hourly() -> None: ...


@pytest.mark.quick_everywhere
async def test_poll_reports_when_limits_admit_a_run(every_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._store.sql.scan_cursor.SLOW_SECONDS", math.inf)
    request = ClaimRequest(queue="quick", jobs={"poll:single": 1, "poll:hourly": 1}, limit=1000, partitioned=True)
    async with aj.Runtime(store=every_url, jobs=[single, hourly]).client() as client:
        store = client.store
        worker = new_worker(Path("me.lock"))
        await store.workers.register(worker)
        await store.queues.declare(["quick"])

        async def hours_until_due() -> int | None:
            """Poll three times, to discover the queue, its partitions, and their limiters."""
            *_, result = [await store.queues.poll(worker.id, ["quick"]) for _ in range(3)]
            assert result.limited == {"quick"}
            return round(result.due["quick"] / 3600) if "quick" in result.due else None

        async def claim() -> list[Claim]:
            claims: list[Claim] = []
            while (claimed := (await store.attempts.claim_due([request], worker.id))[0]).next_due == 0:
                claims += claimed.claims
            return claims

        await client.dispatch_many([single.envelope(customer) for customer in (1, 1, 2, 2, 3, 3)])
        assert await hours_until_due() == 0
        monkeypatch.setattr(queues, "RECENT_CLAIM_SECONDS", 3600)
        first, *_ = await claim()
        assert await hours_until_due() == 0
        monkeypatch.setattr(queues, "RECENT_CLAIM_SECONDS", 0)
        assert await hours_until_due() is None
        await client.dispatch_many([hourly.envelope(), hourly.envelope()])
        assert await hours_until_due() == 0
        await claim()
        assert await hours_until_due() == 1
        await store.attempts.settle([release_claim(first)])
        await client.runs.cancel(first.run_id)
        assert await hours_until_due() == 0
        await claim()
        assert await hours_until_due() == 1
        await client.dispatch_many([single.envelope(number // 2) for number in range(2 * poll.MAX_POLLED_PARTITIONS)])
        await claim()
        assert await hours_until_due() == 0  # There are too many partitions to poll.


@pytest.mark.parametrize(("due_in", "has_recent_poll"), [(-5, False), (0, False), (1, False), (60, True)])
async def test_claims_query_the_next_due_time_while_runs_are_due_soon(
    sqlite_url: str, due_in: float, has_recent_poll: bool
) -> None:
    """A poll sees only a queue's first run, and the second must not be delayed."""
    async with new_runtime(sqlite_url).client() as client:
        notifier = Notifier(store=client.store, clock=SystemClock(), random=Random())
        result = await client.store.queues.poll("", ["quick"])
    result.due["quick"] = due_in
    notifier.record_poll(result)
    assert notifier.has_recent_poll("quick") is has_recent_poll
