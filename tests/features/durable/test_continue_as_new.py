"""`ContinueAsNew` keeps a run's ID and inbox, and starts over with an empty journal."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from datetime import timedelta

import pytest
from pydantic import BaseModel

import actorjobs as aj
from tests.features.durable.effects import DAY, done

pytestmark = pytest.mark.usefixtures("handler_does_io")


@aj.job("generations:invoice")
async def invoice(ctx: aj.JobContext) -> None:
    done.append(ctx.idempotency_key)


@aj.job("generations:subscription")
async def subscription(ctx: aj.DurableContext, last: int, day: int = 1) -> int:
    try:
        await ctx.wait_for(await ctx.dispatch("invoice", invoice))
        await ctx.sleep("billing period", DAY)
    except aj.RunCanceled:
        await ctx.compensate("refund", done.append, f"refund {day}")
        raise
    if day < last:
        raise aj.ContinueAsNew(last, day=day + 1)
    return day


@aj.job("generations:counter")
async def counter(ctx: aj.DurableContext, seen: list[int]) -> list[int]:
    if number := await ctx.wait_for("number", int):
        raise aj.ContinueAsNew([*seen, number])
    return seen


class Page(BaseModel):
    number: int


@aj.job("generations:pages")
def pages(page: Page, ctx: aj.DurableContext) -> int:
    ctx.step_sync("load", lambda: done.extend([ctx.idempotency_key, str(ctx.uuid("export"))]))
    if page.number < 3:
        raise aj.ContinueAsNew(Page(number=page.number + 1))
    return page.number


@aj.job("generations:isolated", isolation="process")
def isolated(page: Page, ctx: aj.DurableContext) -> int:
    number = ctx.step_sync("load", lambda: page.number)
    if number < 3:
        raise aj.ContinueAsNew(Page(number=number + 1))
    return number


JOBS = [invoice, subscription, counter, pages]


@pytest.fixture
async def runtime(every_url: str, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    async with aj.Runtime(store=every_url, jobs=JOBS, clock=clock) as runtime:
        yield runtime


@pytest.mark.slow
async def test_each_generation_has_its_own_journal_and_children(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    run = await subscription.options(idempotency_key="k").dispatch(3)
    await clock.advance(days=1, hours=1)
    current = await run.run()
    assert (current.generation, current.payload) == (2, {"last": 3, "day": 2})
    names = [step.name for step in await runtime.runs.steps(run.id)]
    assert names == ["invoice", "wait_for(invoice)", "sleep(billing period)"]
    assert (await subscription.options(idempotency_key="k").dispatch(3)).id == run.id
    await clock.advance(days=2)
    assert (await run.result(), len(done), len(set(done))) == (3, 3, 3)
    assert [entry.event for entry in await runtime.runs.history(run.id)].count("continued") == 2


async def test_each_generation_has_its_own_keys(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    run = await pages.dispatch(Page(number=1))
    await clock.advance(1)
    assert await run.result() == 3
    assert len(set(done)) == len(done) == 6


@pytest.mark.long
async def test_handler_in_child_process_can_continue(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[isolated]):
        assert await (await isolated.dispatch(Page(number=1))).result() == 3


@pytest.mark.slow
async def test_next_generation_gets_pending_messages_only(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    run = await counter.options(idempotency_key="k", delay=1).dispatch([])
    for number in (1, 2, 3):
        await runtime.runs.send(run.id, "number", number, key=f"event {number}")
    await clock.advance(60)
    assert await runtime.runs.messages(run.id) == []
    await runtime.runs.send(run.id, "number", 1, key="event 1")  # An earlier generation has received it.
    for number in (4, 0):
        await runtime.runs.send(counter.key("k"), "number", number)
    await clock.advance(60)
    assert (await run.run()).result == [1, 2, 3, 4]


async def test_message_keys_of_earlier_generations_expire(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    run = await counter.dispatch([])
    for days in (6, 2, 1):
        await runtime.runs.send(run.id, "number", days, key="event")
        await clock.advance(days=days)
    assert (await run.run()).payload == {"seen": [6, 1]}


@pytest.mark.slow
async def test_children_of_earlier_generations_are_purged(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    await subscription.dispatch(100)
    for _ in range(14):
        await clock.advance(days=1)
    assert len(done) >= 14
    assert len(await runtime.runs.list(job=invoice.name)) < 10


async def test_waiter_receives_result_of_last_generation(every_url: str, clock: aj.VirtualClock) -> None:
    @aj.job("generations:parent")
    async def parent(ctx: aj.DurableContext) -> int:
        return await ctx.wait_for(await ctx.dispatch("pages", pages, Page(number=1)))

    async with aj.Runtime(store=every_url, jobs=[parent, pages], clock=clock):
        run = await parent.dispatch()
        await clock.advance(60)
        assert (await run.run()).result == 3


@pytest.mark.slow
async def test_later_generation_compensates_on_cancel(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    run = await subscription.dispatch(100)
    await clock.advance(days=1, hours=1)
    await run.cancel()
    await clock.advance(1)
    assert ((await run.run()).state, done[2:]) == ("canceled", ["refund 2"])


async def test_cancel_during_last_step_reaches_next_generation(every_url: str, clock: aj.VirtualClock) -> None:
    @aj.job("generations:endless")
    async def endless(ctx: aj.DurableContext) -> None:
        async def tick() -> None:
            done.append("tick")
            await runtime.runs.cancel(ctx.run_id)

        await ctx.step("tick", tick)
        raise aj.ContinueAsNew

    async with aj.Runtime(store=every_url, jobs=[endless], clock=clock) as runtime:
        run = await endless.dispatch()
        await clock.advance(60)
        assert ((await run.run()).state, done) == ("canceled", ["tick"])


async def test_deadline_spans_all_generations(sqlite_url: str, clock: aj.VirtualClock) -> None:
    @aj.job("generations:limited", deadline=timedelta(hours=2, minutes=30))
    async def limited(ctx: aj.DurableContext) -> None:
        await ctx.sleep("pause", 3600)
        raise aj.ContinueAsNew

    async with aj.Runtime(store=sqlite_url, jobs=[limited], clock=clock):
        run = await limited.dispatch()
        await clock.advance(hours=5)
        finished = await run.run()
        assert (finished.state, finished.generation) == ("canceled", 3)


async def test_invalid_arguments_keep_the_journal(sqlite_url: str, clock: aj.VirtualClock) -> None:
    @aj.job("generations:invalid")
    async def invalid(ctx: aj.DurableContext, day: int) -> None:
        await ctx.step("charge", done.append, "charge")
        raise aj.ContinueAsNew(day="tomorrow")

    async with aj.Runtime(store=sqlite_url, jobs=[invalid], clock=clock) as runtime:
        run = await invalid.dispatch(1)
        await clock.advance(days=1)
        failed = await run.run()
        assert (failed.state, failed.generation, done) == ("dead_lettered", 1, ["charge"])
        assert "day" in failed.errors[-1].message
        assert [step.name for step in await runtime.runs.steps(run.id)] == ["charge"]


async def test_next_payload_is_encrypted(sqlite_url: str, clock: aj.VirtualClock) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=JOBS, clock=clock, encryption=aj.Keys(aj.Keys.generate())) as runtime:
        run = await counter.dispatch([])
        await runtime.runs.send(run.id, "number", 7, key="event")
        await clock.advance(60)
        assert (await run.run()).payload == {"seen": [7]}
        assert not (await runtime.rotate_keys()).changed
    async with aj.Runtime(store=sqlite_url, clock=clock).client() as client:
        assert "seen" not in (await client.runs.get(run.id)).payload
