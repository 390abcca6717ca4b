"""A unique dispatch joins only a run that can still do its work."""

from __future__ import annotations

import pytest

import actorjobs as aj
from actorjobs.errors import DuplicateRun, InvalidOption

ACTIVE = aj.Unique(["key"])
QUEUED = aj.Unique(["key"], while_="queued")
LATEST = aj.Unique(["key"], while_="queued", on_conflict="replace")


@pytest.mark.parametrize("rule", [ACTIVE, QUEUED, LATEST], ids=["active", "queued", "latest"])
async def test_duplicates_do_not_prevent_a_refund(sqlite_url: str, clock: aj.VirtualClock, rule: aj.Unique) -> None:
    done: list[str] = []
    is_down = True

    async def call(name: str) -> None:
        if is_down:
            raise ConnectionError
        done.append(name)

    @aj.job("keys:order", unique=rule, retry=aj.Retry(1), limits=aj.Ordered(by="key"))
    async def order(ctx: aj.DurableContext, key: int) -> None:
        try:
            await ctx.step("ship", call, "ship")
        except aj.StepFailed:
            await ctx.compensate("refund", call, "refund")
            raise

    async with aj.Runtime(store=sqlite_url, jobs=[order], clock=clock) as runtime:
        old = await order.dispatch(1)
        await clock.advance(2)
        is_down = False
        await order.dispatch(1)
        await clock.advance(2)
        await order.options(delay=3600).dispatch(1)
        await runtime.runs.retry(old.id)
        await clock.advance(2)
    assert done == ["ship", "refund"]


@pytest.mark.parametrize("is_manual", [False, True])
async def test_dispatch_does_not_join_a_retry(sqlite_url: str, clock: aj.VirtualClock, is_manual: bool) -> None:
    """The old run resumes during the new run's first attempt, and must not supersede it."""

    @aj.job("keys:index", unique=QUEUED, retry=aj.Retry(2, aj.Fixed(5)))
    async def index(ctx: aj.JobContext, key: int, seconds: int) -> None:
        if ctx.attempt == 1:
            await clock.sleep(seconds)
            raise ConnectionError

    async with aj.Runtime(store=sqlite_url, jobs=[index], clock=clock) as runtime:
        old = await index.dispatch(1, 0)
        await clock.advance(1)
        if is_manual:
            await old.cancel()
            await runtime.runs.retry(old.id)
        new = await index.dispatch(1, 8)
        assert not new.existing
        await clock.advance(16)
        assert [(await handle.run()).state.value for handle in (old, new)] == ["succeeded"] * 2


@pytest.mark.parametrize("rule", [ACTIVE, QUEUED], ids=["active", "queued"])
async def test_dispatch_does_not_join_an_overdue_run(sqlite_url: str, clock: aj.VirtualClock, rule: aj.Unique) -> None:
    @aj.job("keys:notify", unique=rule, expires_in=10)
    async def notify(key: int) -> None: ...

    async with aj.Runtime(store=sqlite_url, jobs=[notify], clock=clock).client() as runtime:
        old = await notify.dispatch(1)
        assert (await notify.dispatch(1)).existing
        await clock.advance(11)
        assert not (await notify.dispatch(1)).existing
        with pytest.raises(DuplicateRun):
            await runtime.runs.reschedule(old.id, clock.now())


@pytest.mark.parametrize("rule", [ACTIVE, QUEUED], ids=["active", "queued"])
async def test_dispatch_does_not_join_a_run_past_its_deadline(
    sqlite_url: str, clock: aj.VirtualClock, rule: aj.Unique
) -> None:
    @aj.job("keys:reserve", unique=rule, deadline=10)
    async def reserve(ctx: aj.DurableContext, key: int) -> None: ...

    async with aj.Runtime(store=sqlite_url, jobs=[reserve], clock=clock).client() as runtime:
        await reserve.dispatch(1)
        retried = await reserve.dispatch(2)
        assert (await reserve.dispatch(1)).existing
        await clock.advance(11)
        assert not (await reserve.dispatch(1)).existing
        await retried.cancel()
        await runtime.runs.retry(retried.id)  # This restarts the deadline.
        assert (await reserve.dispatch(2)).id == retried.id


async def test_deadline_frees_the_key(sqlite_url: str, clock: aj.VirtualClock) -> None:
    async def undo() -> None:
        raise ConnectionError

    @aj.job("keys:reserve", unique=ACTIVE, deadline=2, retry=aj.Retry(5, aj.Fixed(60)))
    async def reserve(ctx: aj.DurableContext, key: int) -> None:
        try:
            await ctx.wait_for("payment")
        except aj.RunCanceled:
            await ctx.compensate("undo", undo)
            raise

    async with aj.Runtime(store=sqlite_url, jobs=[reserve], clock=clock) as runtime:
        await reserve.dispatch(1)
        await clock.advance(4)
        await runtime.runs.reschedule_many(job=reserve.name)
        assert not (await reserve.dispatch(1)).existing


async def test_durable_job_keeps_the_latest_only_if_ordered(sqlite_url: str, clock: aj.VirtualClock) -> None:
    calls: list[int] = []

    async def write(value: int) -> None:
        calls.append(value)
        if len(calls) == 1:
            raise ConnectionError

    async def handler(ctx: aj.DurableContext, key: int, value: int) -> None:
        await ctx.step("write", write, value)

    with pytest.raises(InvalidOption, match="Ordered"):
        aj.job("keys:save", unique=LATEST, limits=aj.Concurrency(1, by="key"))(handler)
    with pytest.raises(InvalidOption, match="Ordered"):
        aj.job("keys:save")(handler).options(unique=LATEST).envelope(1, 1)

    save = aj.job("keys:save", unique=LATEST, limits=aj.Ordered(by="key"), retry=aj.Retry(2, aj.Fixed(5)))(handler)
    async with aj.Runtime(store=sqlite_url, jobs=[save], clock=clock):
        for value in (1, 2, 3):
            await save.dispatch(1, value)
            await clock.advance(1)
        await clock.advance(6)
    assert calls == [1, 1, 3]
