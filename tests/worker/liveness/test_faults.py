"""Kill, freeze, and disconnect real workers on a virtual clock."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass

import pytest
from sqlalchemy import text

import actorjobs as aj
from tests.conftest import MakeRuntime
from tests.store.conformance.support import claim_new_run, end
from tests.support.fleet import Fleet, Host
from tests.support.waiting import TIMEOUT_SECONDS, becomes

HOUR = 3600


@dataclass
class Call:
    host: Host
    started_at: float
    ended_at: float = math.inf


calls: list[Call] = []


@aj.job("fleet:work", timeout=None)
async def work(ctx: aj.JobContext[Host], seconds: float = HOUR) -> int:
    clock = ctx.app.clock
    calls.append(call := Call(ctx.app, clock.monotonic()))
    try:
        await clock.sleep(seconds)
    finally:
        call.ended_at = clock.monotonic()
    return ctx.attempt


@aj.job("fleet:stubborn")
async def stubborn(ctx: aj.JobContext[Host]) -> None:
    with suppress(asyncio.CancelledError):
        await ctx.app.clock.sleep(HOUR)
    await ctx.app.clock.sleep(HOUR)


@pytest.fixture(autouse=True)
def clear_calls() -> None:
    calls.clear()


@pytest.fixture
async def fleet(sqlite_url: str) -> AsyncIterator[Fleet]:
    async with Fleet(sqlite_url, work, stubborn) as fleet:
        yield fleet


async def start_pair(fleet: Fleet, seconds: float = HOUR, **options: float) -> tuple[Host, Host, str]:
    """Return a worker that is performing a run, an idle worker, and the ID of the run."""
    handle = await fleet.client.dispatch(work.envelope(seconds))
    return await fleet.start(**options), await fleet.start(), handle.id


async def outcomes(fleet: Fleet, run_id: str) -> list[str]:
    return [attempt.outcome for attempt in await fleet.client.runs.attempts(run_id)]


@pytest.mark.slow_variants
@pytest.mark.parametrize("lease", [15, 3, 60])
async def test_killed_worker_loses_its_run_after_its_own_lease(fleet: Fleet, lease: float) -> None:
    holder, observer, run_id = await start_pair(fleet, lease=lease)
    holder.kill()
    await fleet.clock.advance(hours=2)
    assert calls[1].host is observer
    assert lease <= calls[1].started_at <= lease * 1.1
    assert await outcomes(fleet, run_id) == ["lost", "succeeded"]


async def test_open_session_keeps_a_frozen_worker_alive_for_a_minute(any_url: str) -> None:
    async with Fleet(any_url, work) as fleet:
        holder, _, _ = await start_pair(fleet)
        holder.freeze()
        await fleet.clock.advance(65)
        assert 60 <= calls[1].started_at <= 62


async def test_lock_file_tells_a_frozen_worker_from_a_killed_one(sqlite_url: str) -> None:
    async with Fleet(sqlite_url, work, same_host=True) as fleet:
        holder, observer, _ = await start_pair(fleet)
        holder.freeze()
        await fleet.clock.advance(20)
        assert len(calls) == 1
        holder.kill()
        await fleet.clock.settle()
        assert calls[1].host is observer


@pytest.mark.slow_variants
@pytest.mark.parametrize("same_host", [False, True])
async def test_disconnected_worker_stops_its_handler_before_the_takeover(sqlite_url: str, same_host: bool) -> None:
    async with Fleet(sqlite_url, work, same_host=same_host) as fleet:
        holder, observer, run_id = await start_pair(fleet)
        holder.disconnect()
        await fleet.clock.advance(17)
        assert 10 <= calls[0].ended_at <= 11.1
        assert calls[1].host is observer
        assert calls[1].started_at >= 15
        assert "lease" in holder.runtime.health
        holder.reconnect()
        await fleet.clock.advance(3)
        assert not holder.runtime.health
        assert await outcomes(fleet, run_id) == ["lost", "running"]


async def test_handler_that_ignores_cancellation_is_abandoned_within_the_lease(
    fleet: Fleet, caplog: pytest.LogCaptureFixture
) -> None:
    await fleet.client.dispatch(stubborn.envelope())
    holder = await fleet.start()
    holder.disconnect()
    await fleet.clock.advance(13.9)
    assert holder.runtime.statistics()["default"].busy == 1
    await fleet.clock.advance(0.2)
    assert holder.runtime.statistics()["default"].busy == 0
    assert caplog.text.count("The lease has not been renewed") == 1


async def test_thawed_worker_is_fenced_and_continues_under_a_new_id(fleet: Fleet) -> None:
    holder, _, run_id = await start_pair(fleet, seconds=10)
    old_id = holder.lease.owner
    holder.freeze()
    await fleet.clock.advance(17)
    holder.thaw()
    await fleet.clock.advance(10)
    assert calls[0].ended_at < calls[1].ended_at
    assert (await fleet.client.runs.get(run_id)).result == 2
    assert holder.lease.claiming_owner not in (None, old_id)


async def test_thawed_worker_cancels_the_handlers_of_its_revoked_lease(fleet: Fleet) -> None:
    holder, _, _ = await start_pair(fleet)
    holder.freeze()
    await fleet.clock.advance(17)
    holder.thaw()
    await fleet.clock.settle()
    assert calls[0].ended_at == fleet.clock.monotonic()


async def test_revoked_lease_starts_no_prefetched_run(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._engine.fetcher.INITIAL_AVERAGE_SECONDS", 0.0)
    await fleet.client.dispatch_many([work.envelope(), work.envelope()])
    holder = await fleet.start(queues={"default": 1})
    assert holder.runtime.statistics()["default"].mailbox == 1
    await fleet.client.store.workers.declare_dead(await fleet.client.store.workers.list())
    await fleet.clock.settle()
    assert [call.ended_at for call in calls] == [fleet.clock.monotonic()]


async def test_handler_is_canceled_when_its_claim_is_gone(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    # A poll finds nothing to reconcile if the store has no running run.
    monkeypatch.setattr("actorjobs._worker.maintenance.task.Maintenance.may_have_work", lambda _self, _name: False)
    await fleet.client.dispatch(work.envelope())
    holder = await fleet.start()
    [claim] = await fleet.client.store.attempts.running(str(holder.lease.owner))
    await end(fleet.client.store, claim)
    await fleet.clock.advance(6)
    assert calls[0].ended_at <= fleet.clock.monotonic()


async def test_idle_worker_releases_an_orphaned_claim(fleet: Fleet) -> None:
    holder = await fleet.start()
    claim = await claim_new_run(fleet.client.store, str(holder.lease.owner))
    for _ in range(2):
        await fleet.clock.advance(11)
    assert (await fleet.client.runs.get(claim.run_id)).state == "queued"


async def test_runs_that_finish_together_in_an_outage_are_not_repeated(fleet: Fleet) -> None:
    handles = await fleet.client.dispatch_many([work.envelope(2) for _ in range(3)])
    holder = await fleet.start()
    holder.disconnect()
    await fleet.clock.advance(3)
    assert [await outcomes(fleet, handle.id) for handle in handles] == [["running"]] * 3
    holder.reconnect()
    await fleet.clock.settle()
    assert [await outcomes(fleet, handle.id) for handle in handles] == [["succeeded"]] * 3
    assert len(calls) == 3


async def test_brief_outage_cancels_nothing_and_delays_the_settlement(fleet: Fleet) -> None:
    holder, _, run_id = await start_pair(fleet, seconds=8.5)
    holder.disconnect()
    await fleet.clock.advance(9)
    assert await outcomes(fleet, run_id) == ["running"]
    holder.reconnect()
    await fleet.clock.settle()
    assert await outcomes(fleet, run_id) == ["succeeded"]


@pytest.mark.slow_variants
@pytest.mark.parametrize(("fault", "repair"), [("freeze", "thaw"), ("disconnect", "reconnect")])
async def test_workers_get_a_full_lease_to_return_from_a_shared_fault(fleet: Fleet, fault: str, repair: str) -> None:
    holder, observer, run_id = await start_pair(fleet)
    for host in fleet.hosts:
        getattr(host, fault)()
    await fleet.clock.advance(20)
    getattr(observer, repair)()
    await fleet.clock.advance(13)
    getattr(holder, repair)()
    await fleet.clock.advance(5)
    assert await outcomes(fleet, run_id) == (["running"] if fault == "freeze" else ["interrupted", "running"])


async def test_month_passes_in_a_few_heartbeats_and_loses_no_lease(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    @aj.job("fleet:month", timeout=None)
    async def month() -> None:
        await clock.sleep(29 * 24 * HOUR)

    clock = aj.VirtualClock()
    heartbeats: list[str] = []
    async with make_runtime(month, clock=clock) as runtime, make_runtime(month, clock=clock):
        workers = runtime.store.workers
        send = workers.heartbeat
        monkeypatch.setattr(
            workers, "heartbeat", lambda owner, **status: heartbeats.append(owner) or send(owner, **status)
        )
        handle = await runtime.dispatch(month.envelope())
        await clock.advance(days=30)
        run = await handle.run()
        assert (run.state, run.attempt) == (aj.RunState.SUCCEEDED, 1)
        assert [(worker.is_dead, worker.last_heartbeat_at) for worker in await workers.list()] == [
            (False, clock.now())
        ] * 2
    assert len(heartbeats) == 2


async def test_stale_lease_starts_no_prefetched_run(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._engine.fetcher.INITIAL_AVERAGE_SECONDS", 0.0)
    monkeypatch.setattr("actorjobs._engine.crew.PREFETCH_SECONDS", HOUR)
    await fleet.client.dispatch_many([work.envelope(1), work.envelope(1)])
    holder = await fleet.start(queues={"default": 1})
    holder.freeze()
    await fleet.clock.advance(20)
    holder.thaw()
    await fleet.clock.settle()
    assert len(calls) == 1


async def test_delayed_dispatch_of_a_stale_attempt_does_not_join_its_batch(every_url: str) -> None:
    @aj.job("fleet:fill")
    async def fill(ctx: aj.JobContext[Host]) -> None:
        async with ctx.app.runtime.batch("members") as batch:
            if ctx.attempt == 1:
                ctx.app.freeze()  # This holds the insert back.
            await batch.dispatch(work)

    async with Fleet(every_url, fill, work) as fleet:
        await fleet.client.dispatch(fill)
        stale = await fleet.start()
        await fleet.client.store.workers.declare_dead(await fleet.client.store.workers.list())
        await fleet.start()
        stale.thaw()
        await fleet.clock.settle()
        assert len(await fleet.client.runs.list(job="fleet:work")) == 1


async def test_resumed_batch_waits_for_an_uncommitted_dispatch(postgres_url: str) -> None:
    @aj.job("fleet:member")
    async def member() -> None: ...

    @aj.job("fleet:refill", retry=aj.Retry(10, backoff=aj.Fixed(0)))
    async def refill(ctx: aj.JobContext) -> None:
        async with runtime.batch("members") as batch:
            if ctx.attempt == 1:
                await runtime.store.dispatches.insert_all([batch._adopt(member.envelope())], tx)
                raise ConnectionError
            await batch.dispatch(member)

    async def is_blocked() -> bool:
        blocked = (
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
        )
        async with runtime.store.engine.connect() as connection:
            return bool(await connection.scalar(text(blocked)))

    async with aj.Runtime(store=postgres_url, jobs=[member, refill]) as runtime:
        async with runtime.store.engine.begin() as tx:
            handle = await refill.dispatch()
            await becomes(is_blocked)
        await handle.result(TIMEOUT_SECONDS)
        assert len(await runtime.runs.list(job="fleet:member")) == 1
