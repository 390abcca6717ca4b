"""A job's `delay` applies to its dispatches, and to nothing else that starts a run."""

from __future__ import annotations

from datetime import timedelta

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs.testing import InlineDispatcher, fake_context
from actorjobs.testing.harness import JobHarness

DISPATCHED_AT = []


class Meter(BaseModel):
    id: int


@aj.job("delay:sum", delay=15, unique=aj.Unique("meter", on_conflict="replace", max_wait=60))
async def sum_meter(ctx: aj.JobContext, meter: int | None, reading: int = 0) -> int:
    DISPATCHED_AT.append(ctx.inserted_at)
    return reading


@aj.job("delay:flaky", delay=600, retries=1, retry_delay=1)
async def flaky(ctx: aj.JobContext) -> None:
    DISPATCHED_AT.append(ctx.inserted_at)
    if ctx.attempt == 1:
        raise ConnectionError


@pytest.fixture
async def harness(sqlite_url):
    DISPATCHED_AT.clear()
    async with JobHarness(sum_meter, flaky, store=sqlite_url) as harness:
        yield harness


async def measure_delay(handle) -> float:
    run = await handle.run()
    return (run.available_at - run.inserted_at).total_seconds()


@pytest.mark.parametrize("meter", [7, None])
async def test_job_declares_its_debounce(harness, meter) -> None:
    first = await sum_meter.dispatch(meter, 1)
    await harness.advance(10)
    last_at = harness.clock.now()
    assert (await sum_meter.dispatch(meter, 2)).id == first.id
    await harness.advance(10)
    assert DISPATCHED_AT == []
    await harness.advance(5)
    assert await first.result(0) == 2
    assert [last_at] == DISPATCHED_AT


async def test_dispatch_overrides_the_delay(harness) -> None:
    await harness.runtime.queues.pause("default")
    first = await flaky.dispatch()
    assert await measure_delay(first) == 600
    assert await measure_delay(await flaky.options(delay=5).dispatch()) == 5
    assert await measure_delay(await flaky.options(delay=0).dispatch()) == 0
    assert await measure_delay(await flaky.options(run_at=harness.clock.now() + timedelta(seconds=9)).dispatch()) == 9
    assert (await (await flaky.options(after=first).dispatch()).run()).is_blocked
    for handle in await harness.runtime.dispatch_many(flaky.envelopes([{}, {}])):
        assert await measure_delay(handle) == 600


async def test_retries_and_replays_are_not_delayed(harness) -> None:
    dispatched_at = harness.clock.now()
    run = await flaky.dispatch()
    await harness.advance(602)
    assert [dispatched_at] * 2 == DISPATCHED_AT
    await harness.runtime.queues.pause("default")
    assert await measure_delay(await run.replay(again=True)) == 0


async def test_only_the_first_link_of_a_chain_is_delayed(harness) -> None:
    last = await aj.chain(flaky.step(), flaky.step(), flaky.options(delay=0).step()).dispatch()
    await harness.advance(599)
    assert DISPATCHED_AT == []
    await harness.advance(5)
    assert (await last.run()).state == "succeeded"


@pytest.mark.slow_variants
@pytest.mark.parametrize(("job", "delay"), [(flaky, 0), (flaky.envelope(), 0), (flaky.options(delay=600), 600)])
async def test_ticks_have_only_the_delay_of_their_schedule(harness, job, delay) -> None:
    await harness.runtime.schedules.put(aj.Schedule("hourly", job=job, every=3600))
    await harness.runtime.queues.pause("default")
    assert await measure_delay(await harness.runtime.schedules.run_now("hourly")) == delay
    await harness.runtime.queues.resume("default")
    await harness.advance(hours=1, minutes=11)
    ticks = [run for run in await harness.runtime.runs.list() if run.idempotency_key]
    [first, *_] = await harness.runtime.runs.attempts(ticks[-1].id)
    assert round((first.started_at - ticks[-1].inserted_at).total_seconds()) == delay


def test_class_can_use_the_name_for_the_option_an_argument_or_a_method() -> None:
    class Base(aj.Job[Meter, None]):
        async def perform(self, payload, ctx): ...

    class Option(Base):
        name = "delay:option"
        delay = 15

    class Argument(Base):
        name = "delay:argument"
        delay: int = 15

    class Method(Base):
        name = "delay:method"
        delays = (1, 2)

        def delay(self): ...

    class Property(Base):
        name = "delay:property"
        delay = property(lambda self: 15)

    assert [job.envelope(Meter(id=1)).delay for job in (Option, Argument, Method, Property)] == [15, None, None, None]
    assert Argument.build(delay=3).envelope(Meter(id=1)).constructor_args == {"delay": 3}


def test_delay_beyond_the_deadline_is_refused() -> None:
    with pytest.raises(aj.InvalidOption, match="within its deadline"):

        @aj.job("delay:late", delay=60, deadline=30)
        async def late(ctx: aj.DurableContext) -> None: ...


async def test_doubles_have_the_time_of_the_dispatch() -> None:
    with InlineDispatcher():
        run = await (await sum_meter.options(delay=0).dispatch(1)).run()
    assert DISPATCHED_AT[-1] == run.inserted_at
    assert fake_context(inserted_at=run.inserted_at).inserted_at == run.inserted_at
