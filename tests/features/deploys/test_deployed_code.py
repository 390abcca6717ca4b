"""The deployed code decides how a run is performed, and the dispatch decides where and when."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import timedelta
from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj

HOUR = 3600

Deploy = Callable[..., aj.Runtime]


class Report(BaseModel):
    seconds: float = 0


@pytest.fixture
def deploy(every_url: str, clock: aj.VirtualClock) -> Deploy:
    """Return a function that builds a release whose job has the given options."""

    def build(defaults: aj.JobDefaults | None = None, **options: Any) -> aj.Runtime:
        @aj.job("report", **options)
        async def report(payload: Report) -> None:
            await clock.sleep(payload.seconds)

        return aj.Runtime(store=every_url, jobs=[report], clock=clock, defaults=defaults)

    return build


def retry(attempts: int) -> aj.Retry:
    return aj.Retry(attempts, aj.Fixed(1))


async def dispatch(runtime: aj.Runtime, seconds: float = 0, **options: Any) -> aj.RunHandle[Any]:
    return await runtime.dispatch(runtime.envelope("report", {"seconds": seconds}, **options))


async def put_schedule(runtime: aj.Runtime, **timing: Any) -> None:
    envelope = runtime.envelope("report", {"seconds": 10})
    await runtime.schedules.put(aj.Schedule("hourly", job=envelope, every=HOUR, **timing))


async def add_callback(runtime: aj.Runtime) -> None:
    async with runtime.batch("empty", then=runtime.envelope("report", {"seconds": 10})):
        pass


async def summarize(runtime: aj.Runtime) -> list[tuple[Any, ...]]:
    runs = await runtime.runs.list()
    return [(run.state, run.attempt, run.max_attempts, run.timeout) for run in reversed(list(runs))]


@pytest.mark.slow
async def test_raised_timeout_rescues_retries_and_replays(deploy: Deploy, clock: aj.VirtualClock) -> None:
    async with deploy(timeout=5, retry=retry(1)) as old:
        first, second = [await dispatch(old, 10) for _ in range(2)]
        await clock.advance(20)
    async with deploy(timeout=60, retry=retry(1)) as new:
        await new.runs.retry(first.id)
        await new.runs.replay(second.id)
        await clock.advance(20)
        assert await summarize(new) == [("succeeded", 2, 1, 60), ("dead_lettered", 1, 1, 5), ("succeeded", 1, 1, 60)]


SENDERS: dict[str, Callable[[aj.Runtime], Awaitable[object]]] = {
    "reference": lambda runtime: aj.JobRef("report", Report, None).dispatch(Report(seconds=10)),
    "job": lambda runtime: dispatch(runtime, 10),
    "schedule": put_schedule,
    "callback": add_callback,
}


@pytest.mark.slow
@pytest.mark.parametrize("sender", SENDERS)
async def test_options_of_the_sender_are_not_overrides(deploy: Deploy, clock: aj.VirtualClock, sender: str) -> None:
    async with deploy(aj.JobDefaults(timeout=90, retry=retry(9)), timeout=60).client() as old:
        await SENDERS[sender](old)
    async with deploy(aj.JobDefaults(timeout=5), retry=retry(2)) as new:
        await clock.advance(HOUR + 60)
        assert await summarize(new) == [("dead_lettered", 2, 2, 5)]


@pytest.mark.slow
async def test_overrides_outlast_a_deploy_and_a_replay(deploy: Deploy, clock: aj.VirtualClock) -> None:
    async with deploy(timeout=5, retry=retry(2)).client() as old:
        handle = await dispatch(old, 10, timeout=5, retry=retry(2))
    async with deploy(timeout=60, retry=retry(9)) as new:
        await clock.advance(60)
        await new.runs.retry(handle.id)
        await clock.advance(60)
        await new.runs.replay(handle.id)
        await clock.advance(60)
        assert await summarize(new) == [("dead_lettered", 4, 2, 5), ("dead_lettered", 2, 2, 5)]


@pytest.mark.slow
async def test_next_generation_has_the_new_timeout(sqlite_url: str, clock: aj.VirtualClock) -> None:
    async def handler(payload: Report, ctx: aj.DurableContext) -> None:
        await ctx.step("build", clock.sleep, payload.seconds)
        if not payload.seconds:
            await ctx.sleep("pause", HOUR)
            raise aj.ContinueAsNew(Report(seconds=10))

    async with aj.Runtime(store=sqlite_url, jobs=[aj.job("report", timeout=5)(handler)], clock=clock) as old:
        handle = await dispatch(old)
        await clock.advance(1)
    async with aj.Runtime(store=sqlite_url, jobs=[aj.job("report")(handler)], clock=clock) as new:
        await clock.advance(2 * HOUR)
        run = await new.runs.get(handle.id)
    assert (run.state, run.generation, run.timeout) == ("succeeded", 2, None)


@pytest.mark.slow
async def test_endless_run_moves_to_another_queue_by_a_retry(sqlite_url: str, clock: aj.VirtualClock) -> None:
    billed: list[tuple[float, str]] = []

    async def handler(payload: Report, ctx: aj.DurableContext) -> None:
        async def bill() -> None:
            billed.append((payload.seconds, ctx.queue))

        await ctx.step("bill", bill)
        await ctx.sleep("pause", HOUR)
        raise aj.ContinueAsNew(Report(seconds=payload.seconds + 1))

    async with aj.Runtime(store=sqlite_url, jobs=[aj.job("report", queue="old")(handler)], clock=clock) as old:
        handle = await dispatch(old)
        await clock.advance(1.5 * HOUR)
        await handle.cancel()
        await clock.settle()
    async with aj.Runtime(store=sqlite_url, jobs=[aj.job("report", queue="new")(handler)], clock=clock) as new:
        await new.runs.retry(handle.id)
        await clock.advance(1.2 * HOUR)
    assert billed == [(0, "old"), (1, "old"), (2, "new")]


@pytest.mark.slow
async def test_retry_keeps_a_queue_that_only_a_worker_declares(sqlite_url: str, clock: aj.VirtualClock) -> None:
    @aj.job("report")
    async def report() -> None:
        raise aj.Fail("Failed.")

    async with aj.Runtime(store=sqlite_url, jobs=[report], queues={"eu": 1}, clock=clock):
        handle = await report.options(queue="eu").dispatch()
        await clock.advance(1)
        async with aj.Runtime(store=sqlite_url, jobs=[report], clock=clock).client() as operator:
            assert (await operator.runs.retry(handle.id)).queue == "eu"


async def test_max_attempts_of_a_hand_built_envelope_is_rejected(deploy: Deploy) -> None:
    async with deploy().client() as runtime:
        with pytest.raises(aj.InvalidOption, match=r"retry=Retry\(1\)"):
            await runtime.dispatch(aj.Envelope(job="report", queue="default", payload={}, max_attempts=1))


def test_reference_sends_its_version() -> None:
    assert aj.JobRef("report", Report, None, version=2).envelope(Report()).version == 2
    with pytest.raises(aj.InvalidOption, match="version"):
        aj.JobRef("report", Report, None, version=0)


async def test_retired_queue_is_reported_and_avoided(deploy: Deploy) -> None:
    async with deploy(queue="old").client() as old:
        handle = await dispatch(old)
        await put_schedule(old)
    async with deploy(queue="new").client() as new:
        [group] = (await new.check_pending()).incompatible
        assert group.examples == (handle.id, "schedule hourly")
        assert "does not serve queue old" in group.reason
        await put_schedule(new)
        await new.runs.cancel(handle.id)
        assert (await new.runs.retry(handle.id)).queue == "new"
        await new.runs.cancel(handle.id)
        assert (await (await new.runs.replay(handle.id)).run()).queue == "new"
        assert not (await new.check_pending()).incompatible


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 2], ids=["single insert", "bulk insert"])
async def test_expiry_counts_from_the_scheduled_time(deploy: Deploy, clock: aj.VirtualClock, count: int) -> None:
    def at(seconds: float) -> Any:
        return clock.now() + timedelta(seconds=seconds)

    async with deploy(expires_in=60).client() as runtime:
        cases = [({}, 60), ({"delay": 100}, 160), ({"run_at": at(200)}, 260), ({"run_at": at(-20)}, 40)]
        cases.append(({"after": await dispatch(runtime)}, 60))
        for options, seconds in cases:
            envelopes = [runtime.envelope("report", {}, **options) for _ in range(count)]
            handle, *_ = await runtime.dispatch_many(envelopes)
            assert (await handle.run()).expires_at == at(seconds)
            rescheduled = await runtime.runs.reschedule(handle.id, at(HOUR), force="after" in options)
            assert rescheduled.expires_at == at(HOUR + 60)
        await runtime.runs.reschedule_many(state="scheduled")
        assert (await handle.run()).expires_at == at(60)


@pytest.mark.slow
async def test_jitter_does_not_use_up_the_expiry(deploy: Deploy, clock: aj.VirtualClock) -> None:
    async with deploy(expires_in=1) as runtime:
        await put_schedule(runtime, jitter=HOUR / 2)
        await clock.advance(1.6 * HOUR)
        assert await summarize(runtime) == [("succeeded", 1, 5, None)]


@pytest.mark.slow
@pytest.mark.parametrize("sender", SENDERS)
async def test_job_turns_off_the_default_time_limits(deploy: Deploy, clock: aj.VirtualClock, sender: str) -> None:
    async with deploy(aj.JobDefaults(timeout=5, expires_in=60), timeout=None, expires_in=None) as runtime:
        await SENDERS[sender](runtime)
        await clock.advance(HOUR + 60)
        [run] = await runtime.runs.list()
    assert (run.state, run.timeout, run.expires_at) == ("succeeded", None, None)


async def test_none_in_a_dispatch_keeps_the_default_time_limits(deploy: Deploy, clock: aj.VirtualClock) -> None:
    async with deploy(aj.JobDefaults(timeout=5, expires_in=60)) as runtime:
        handle = await dispatch(runtime, timeout=None, expires_in=None)
        await clock.advance(1)
        run = await handle.run()
    assert (run.timeout, run.expires_at) == (5, run.inserted_at + timedelta(seconds=60))


@pytest.mark.slow
async def test_job_class_turns_off_the_default_time_limits(sqlite_url: str, clock: aj.VirtualClock) -> None:
    class Limited(aj.Job[Report, None]):
        name = "limited"

        async def perform(self, payload: Report, ctx: aj.JobContext) -> None: ...

    class Unlimited(Limited):
        timeout = None
        expires_in = None

    class Export(Unlimited):
        name = "export"

    defaults = aj.JobDefaults(timeout=5, expires_in=60)
    async with aj.Runtime(store=sqlite_url, defaults=defaults, clock=clock).client():  # It has no jobs.
        await aj.chain(Limited.step(Report()), Export.step(Report())).dispatch()
    async with aj.Runtime(store=sqlite_url, jobs=[Limited, Export], defaults=defaults, clock=clock) as worker:
        await clock.advance(1)
        limits = {run.job: (run.timeout, run.expires_at is not None) for run in await worker.runs.list()}
    assert limits == {"limited": (5, True), "export": (None, False)}


@pytest.mark.slow
@pytest.mark.parametrize("expires_in", [None, 600])
async def test_failure_callback_has_only_its_own_expiry(
    deploy: Deploy, clock: aj.VirtualClock, expires_in: float | None
) -> None:
    options: dict[str, Any] = {} if expires_in is None else {"expires_in": expires_in}

    @aj.job("failed", **options)
    async def failed(failure: aj.Failure) -> None: ...

    defaults = aj.JobDefaults(expires_in=60)
    async with deploy(defaults, on_failure=failed, timeout=1, retry=aj.Retry(1)) as runtime:
        await runtime.dispatch(runtime.envelope("report", {"seconds": 2}))
        await clock.advance(5)
        [callback] = await runtime.runs.list(job="failed")
        replay = await runtime.runs.replay(callback.id, again=True)
        assert (await replay.run()).expires_at is None
    assert callback.expires_at == (None if expires_in is None else callback.inserted_at + timedelta(seconds=expires_in))


@pytest.mark.slow
async def test_default_expiry_skips_keep_the_latest_however_it_is_dispatched(
    every_url: str, clock: aj.VirtualClock
) -> None:
    latest = aj.Unique(while_="queued", on_conflict="replace")

    @aj.job("sync", unique=latest)
    async def sync(payload: Report) -> None: ...

    @aj.job("parent")
    async def parent(ctx: aj.DurableContext) -> None:
        await ctx.dispatch("child", sync, Report(seconds=1))

    defaults = aj.JobDefaults(expires_in=60)
    async with aj.Runtime(store=every_url, jobs=[sync, parent], defaults=defaults, clock=clock) as runtime:
        await parent.dispatch()
        await runtime.dispatch_many([sync.envelope(Report(seconds=seconds)) for seconds in (2, 3)])
        await aj.JobRef("sync", Report, type(None)).options(unique=latest).dispatch(Report(seconds=4))
        await aj.chain(sync.step(Report(seconds=5)), sync.step(Report(seconds=6))).dispatch()
        async with runtime.batch("syncs") as batch:
            await batch.dispatch_many([sync.envelope(Report(seconds=7))])
        original = await sync.dispatch(Report(seconds=8))
        await clock.advance(1)
        await runtime.runs.replay(original.id, again=True)
        assert [run.expires_at for run in await runtime.runs.list(job="sync")] == [None] * 9
