"""What a worker learns from one statement a second."""

from __future__ import annotations

import asyncio
import math
from pathlib import Path
from random import Random

import pytest

import actorjobs as aj
from actorjobs._brokers.notifier import Notifier
from actorjobs._model.claims import Claim, ClaimRequest, release_claim
from actorjobs._store import Store
from actorjobs._store.queues import poll as looks
from actorjobs._store.queues import state as queues
from actorjobs._store.sql.scan_cursor import ScanCursor
from actorjobs._support.clock import SystemClock
from actorjobs._worker.lease import new_worker
from tests.support.waiting import becomes, until


@aj.job("looks:quick", queue="quick")
async def quick(number: int) -> int:
    return number


@aj.job("looks:endless", queue="endless")
async def endless() -> None:
    await asyncio.sleep(3600)


def shop(url: str) -> aj.Runtime:
    return aj.Runtime(store=url, jobs=[quick, endless], queues={"quick": 2, "endless": 2}, grace=0)


async def test_operators_are_obeyed_from_the_start(every_url: str) -> None:
    async with shop(every_url).client() as office:
        await office.queues.scale("quick", 5)
        async with shop(every_url) as worker:
            await until(lambda: worker.statistics()["quick"].concurrency == 5)
            await office.queues.scale("quick", 1)
            await until(lambda: worker.statistics()["quick"].concurrency == 1)
            run = await worker.dispatch(endless.envelope())
            await until(lambda: worker.statistics()["endless"].busy)
            await office.runs.cancel(run.id)
            await until(lambda: not worker.statistics()["endless"].busy)
            await office.queues.pause("quick")

            async def is_held() -> bool:
                held = await worker.dispatch(quick.envelope(1))
                await asyncio.sleep(0.2)
                return (await office.runs.get(held.id)).state is aj.RunState.QUEUED

            await becomes(is_held)


async def test_runs_are_found_without_a_notification(every_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """As when a process dies between the commit and the notification."""
    monkeypatch.setattr(Store, "notify", lambda *_: None)
    async with shop(every_url), shop(every_url).client() as office:
        for delay in (0, 0.3, 2):
            handle = await office.dispatch(quick.options(delay=delay).envelope(7))
            assert await handle.result(timeout=60) == 7


async def test_a_look_finds_runs_with_limits_that_the_worker_does_not_know(every_url: str) -> None:
    """As when the version before had some."""
    before = aj.Runtime(store=every_url, jobs=[quick], queues={"quick": aj.Queue(2, limit=aj.Concurrency(1))})
    async with before.client():
        handle = await before.dispatch(quick.envelope(7))
    async with shop(every_url) as worker:
        assert await worker.runs.wait(handle.id, 60)


@aj.job("looks:single", queue="quick", limits=[aj.Concurrency(1, key="customer", by="customer")])
async def single(customer: int) -> None: ...


@aj.job("looks:hourly", queue="quick", limits=[aj.Rate(1, per=3600)])
async def hourly() -> None: ...


@pytest.mark.core
async def test_a_look_tells_when_limits_let_a_run_through(every_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queues, "scan_cursor", lambda *_, **__: ScanCursor(slow_seconds=math.inf))
    request = ClaimRequest(queue="quick", jobs={"looks:single": 1, "looks:hourly": 1}, limit=1000, partitioned=True)
    async with aj.Runtime(store=every_url, jobs=[single, hourly]).client() as office:
        store, me = office.store, new_worker(Path("me.lock"))
        await store.workers.register(me)
        await store.queues.declare(["quick"])

        async def hours() -> int | None:
            """The first look finds the queue, the second its lanes, the third the states of their keys."""
            *_, look = [await store.queues.poll(me.id, ["quick"]) for _ in range(3)]
            assert look.limited == {"quick"}
            return round(look.due["quick"] / 3600) if "quick" in look.due else None

        async def claim() -> list[Claim]:
            claims = list[Claim]()
            while (batch := (await store.attempts.claim_due([request], me.id))[0]).next_due == 0:
                claims += batch.claims
            return claims

        await office.dispatch_many([single.envelope(customer) for customer in (1, 1, 2, 2, 3, 3)])
        assert await hours() == 0
        monkeypatch.setattr(queues, "RECENT_CLAIM_SECONDS", 3600)
        first, *_ = await claim()
        assert await hours() == 0
        monkeypatch.setattr(queues, "RECENT_CLAIM_SECONDS", 0)
        assert await hours() is None
        await office.dispatch_many([hourly.envelope(), hourly.envelope()])
        assert await hours() == 0
        await claim()
        assert await hours() == 1
        await store.attempts.settle([release_claim(first)])
        await office.runs.cancel(first.run_id)
        assert await hours() == 0
        await claim()
        assert await hours() == 1
        await office.dispatch_many([single.envelope(number // 2) for number in range(2 * looks.MAX_POLLED_PARTITIONS)])
        await claim()
        assert await hours() == 0  # too many to tell


@pytest.mark.parametrize(("due_in", "tells"), [(-5, False), (0, False), (1, False), (60, True)])
async def test_claims_ask_for_the_next_run_while_some_are_due_soon(sqlite_url: str, due_in: float, tells: bool) -> None:
    """A look knows only the first run of a queue. One that is due just after it must not wait for the next look."""
    async with shop(sqlite_url).client() as office:
        notifier = Notifier(store=office.store, clock=SystemClock(), random=Random())
        look = await office.store.queues.poll("", ["quick"])
    look.due["quick"] = due_in
    notifier.record_poll(look)
    assert notifier.has_recent_poll("quick") is tells
