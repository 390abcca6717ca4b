"""A unique dispatch joins only a run that can still do its work."""

from __future__ import annotations

from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs.errors import DuplicateRun

ACTIVE = aj.Unique(["key"])
QUEUED = aj.Unique(["key"], while_="queued")
LATEST = aj.Unique(["key"], while_="queued", on_conflict="replace")


@pytest.mark.slow_variants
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
    """The old run resumes during the new run's first attempt."""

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


@pytest.mark.parametrize("rule", [QUEUED, LATEST], ids=["queued", "latest"])
async def test_failing_run_is_dead_lettered_despite_duplicates(
    sqlite_url: str, clock: aj.VirtualClock, rule: aj.Unique
) -> None:
    @aj.job("keys:sync", unique=rule, retry=aj.Retry(3, aj.Fixed(5)))
    async def sync(key: int) -> None:
        raise ConnectionError

    async with aj.Runtime(store=sqlite_url, jobs=[sync], clock=clock) as runtime:
        first = await sync.dispatch(1)
        for _ in range(4):
            await clock.advance(3)
            assert (await sync.dispatch(1)).id != first.id
        run = await first.run()
        assert (run.state, run.failures) == ("dead_lettered", 3)
        assert not await runtime.runs.list(state="canceled")


class Edit(BaseModel):
    key: int | None = 1
    value: int


class Writes:
    """A record of successful writes. The first write of the value 1 fails, and is retried after 5 seconds."""

    def __init__(self) -> None:
        self.values: list[int] = []
        self._has_failed = False

    async def write(self, value: int) -> None:
        if value == 1 and not self._has_failed:
            self._has_failed = True
            raise ConnectionError
        self.values.append(value)

    def define(self, kind: str = "async", **options: Any) -> Any:
        async def plain(edit: Edit) -> None:
            await self.write(edit.value)

        async def durable(edit: Edit, ctx: aj.DurableContext) -> None:
            await ctx.step("write", self.write, edit.value)

        handler = {"async": plain, "durable": durable}[kind]
        return aj.job("keys:save", **{"unique": LATEST, "retry": aj.Retry(2, aj.Fixed(5))} | options)(handler)

    async def perform(self, runtime: aj.Runtime, clock: aj.VirtualClock, *envelopes: aj.Envelope) -> list[int]:
        async with runtime:
            for envelope in envelopes:
                await runtime.dispatch(envelope)
                await clock.advance(1)
            await clock.advance(10)
        return self.values


@pytest.mark.slow_variants
@pytest.mark.parametrize(("kind", "key"), [("async", 1), ("async", None), ("durable", 1)])
async def test_latest_payload_waits_for_the_retries_of_its_own_key(
    every_url: str, clock: aj.VirtualClock, kind: str, key: int | None
) -> None:
    writes = Writes()
    save = writes.define(kind)
    envelopes = [save.envelope(Edit(key=key, value=value), tenant="acme") for value in (1, 2, 3)]
    envelopes.append(save.envelope(Edit(key=key, value=4), tenant="globex"))
    envelopes.append(save.envelope(Edit(key=2, value=5), tenant="acme"))
    runtime = aj.Runtime(store=every_url, jobs=[save], clock=clock)
    assert await writes.perform(runtime, clock, *envelopes) == [4, 5, 1, 3]


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_encrypted", [False, True])
async def test_implied_order_reads_constructor_arguments(
    every_url: str, clock: aj.VirtualClock, is_encrypted: bool
) -> None:
    writes = Writes()

    class Save(aj.Job[Edit, None]):
        name = "keys:save"
        unique = aj.Unique(["site"], while_="queued", on_conflict="replace")
        retry = aj.Retry(2, aj.Fixed(5))
        site: str = "shop"

        async def perform(self, payload: Edit, ctx: aj.JobContext) -> None:
            await writes.write(payload.value)

    jobs = [Save, Save.build(site="shop"), Save.build(site="blog")]
    envelopes = [job.envelope(Edit(value=value)) for value, job in enumerate(jobs, 1)]
    keys = aj.Keys(aj.Keys.generate()) if is_encrypted else None
    runtime = aj.Runtime(store=every_url, jobs=[Save], clock=clock, encryption=keys)
    assert await writes.perform(runtime, clock, *envelopes) == [3, 1, 2]


@pytest.mark.slow_variants
@pytest.mark.parametrize("place", ["job", "queue", "queue in options"])
async def test_explicit_order_replaces_the_implied_order(sqlite_url: str, clock: aj.VirtualClock, place: str) -> None:
    """The explicit order is coarser, so it also delays another unique key."""
    writes = Writes()
    order = aj.Ordered(by="tenant")
    save = writes.define(**{"job": {"limits": order}, "queue": {"queue": "serial"}}.get(place, {}))
    target = save.options(queue="serial") if place == "queue in options" else save
    envelopes = [target.envelope(Edit(key=value, value=value), tenant="acme") for value in (1, 2)]
    queues = {"default": aj.Queue(5), "serial": aj.Queue(5, limit=order)}
    runtime = aj.Runtime(store=sqlite_url, jobs=[save], clock=clock, queues=queues)
    assert await writes.perform(runtime, clock, *envelopes) == [1, 2]


@pytest.mark.slow_variants
@pytest.mark.parametrize("source", ["options", "durable options", "reference"])
async def test_latest_payload_is_accepted_without_an_order(
    sqlite_url: str, clock: aj.VirtualClock, source: str
) -> None:
    writes = Writes()
    save = writes.define("durable" if source == "durable options" else "async", unique=None)
    target = (aj.JobRef("keys:save", Edit, None) if source == "reference" else save).options(unique=LATEST)
    envelopes = [target.envelope(Edit(value=value)) for value in (1, 2)]
    runtime = aj.Runtime(store=sqlite_url, jobs=[save], clock=clock)
    assert await writes.perform(runtime, clock, *envelopes) == [2, 1]


async def test_forced_retry_of_an_older_run_writes_last(sqlite_url: str, clock: aj.VirtualClock) -> None:
    writes = Writes()
    save = writes.define(retry=aj.Retry(1))
    async with aj.Runtime(store=sqlite_url, jobs=[save], clock=clock) as runtime:
        old = await save.dispatch(Edit(value=1))
        await clock.settle()
        await save.dispatch(Edit(value=2))
        await clock.settle()
        await runtime.runs.retry(old.id, force=True)
        await clock.settle()
    assert writes.values == [2, 1]
