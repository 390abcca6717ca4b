"""A handler that breaks a rule is dead-lettered before an effect is lost or repeated."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from typing import Any, NamedTuple

import pytest
from sqlalchemy import text

import actorjobs as aj
from actorjobs.testing.harness import JobHarness
from tests.features.durable.effects import (
    DAY,
    current_runtime,
    define,
    do,
    do_slowly,
    do_sync,
    done,
    hang,
    note,
    report,
    run_to_completion,
)

Form = Callable[[aj.DurableContext, bool], Awaitable[None]]
"""Part of a handler, which breaks a rule unless its second argument says it is fixed."""


class Mistake(NamedTuple):
    form: Form
    advice: str
    refused_effects: list[str]
    all_effects: list[str]


MISTAKES: dict[str, Mistake] = {}


def mistake(advice: str, *, refused: str = "", fixed: str = "") -> Callable[[Form], Form]:
    """Register a form with its effects until the refusal, and in total after the fix."""

    def register(form: Form) -> Form:
        MISTAKES[form.__name__] = Mistake(form, advice, refused.split(), fixed.split())
        return form

    return register


@mistake('Include the item in the name, as in f"status {item.id}"', refused="0", fixed="0 1 2")
async def constant_name_in_a_loop(ctx: aj.DurableContext, is_fixed: bool) -> None:
    for number in range(3):
        # The first item keeps its name, because a renamed step would run again.
        await ctx.step(f"status {number}" if is_fixed and number else "status", do, str(number))
        await ctx.sleep("pause", 1)


@mistake("Include the item in the name", fixed="ada bob")
async def constant_name_in_branches(ctx: aj.DurableContext, is_fixed: bool) -> None:
    await ctx.gather(*(ctx.step(f"mail {to}" if is_fixed else "mail", do, to) for to in ("ada", "bob")))


@mistake("with ctx.scope(item.id)", fixed="bob ada")
async def constant_sleep_name_in_branches(ctx: aj.DurableContext, is_fixed: bool) -> None:
    async def remind(to: str, seconds: float) -> None:
        await ctx.sleep(f"pause {to}" if is_fixed else "pause", seconds)
        await ctx.step(f"mail {to}", do, to)

    await ctx.gather(remind("ada", 120), remind("bob", 30))


@mistake('ctx.step(f"load {page}", load, page)', refused="0", fixed="0 1 2")
async def checkpoint_between_steps(ctx: aj.DurableContext, is_fixed: bool) -> None:
    for page in range(ctx.state.get("page", 0), 3):
        await ctx.step(f"load {page}", do, str(page))
        if not is_fixed:
            await ctx.checkpoint(page=page + 1)


@mistake('ctx.dispatch("name", job, ...)', fixed="mail")
async def dispatch_without_a_name(ctx: aj.DurableContext, is_fixed: bool) -> None:
    await ctx.wait_for(await (ctx.dispatch("mail", note, "mail") if is_fixed else ctx.dispatch(note, "mail")))


def between_steps(name: str, effect: Callable[[], Awaitable[object]], effects: str) -> None:
    """Register an effect that the fix moves into a step."""

    async def function() -> None:
        await effect()

    async def form(ctx: aj.DurableContext, is_fixed: bool) -> None:
        await (ctx.step(name, function) if is_fixed else function())
        await ctx.sleep("pause", 60)

    MISTAKES[f"{name}_between_steps"] = Mistake(form, 'ctx.step("name", function)', [], effects.split())


async def fill_batch() -> None:
    async with current_runtime().batch("import") as batch:
        await batch.dispatch_many([note.envelope(row) for row in "ab"])


between_steps("dispatch", lambda: note.dispatch("mail"), "mail")
between_steps("dispatch_in_a_thread", lambda: asyncio.to_thread(note.dispatch_sync, "mail"), "mail")
between_steps("dispatches_in_tasks", lambda: asyncio.gather(note.dispatch("row"), note.dispatch("row")), "row row")
between_steps("dispatch_many", lambda: current_runtime().dispatch_many([note.envelope(row) for row in "ab"]), "a b")
between_steps("chain", lambda: aj.chain(note.step("pay"), note.step("ship")).dispatch(), "pay ship")
between_steps("batch", fill_batch, "a b")


@mistake('ctx.step("name", function)', fixed="hello")
async def message_between_steps(ctx: aj.DurableContext, is_fixed: bool) -> None:
    async def send() -> None:
        await current_runtime().runs.send(ctx.run_id, "greeting", "hello")

    await (ctx.step("send", send) if is_fixed else send())
    while (greeting := await ctx.wait_for("greeting", str, timeout=0)) is not None:
        await do(greeting)


@mistake("Raise it inside the step that polls", refused="poll", fixed="poll poll poll")
async def snooze_between_steps(ctx: aj.DurableContext, is_fixed: bool) -> None:
    async def poll() -> bool:
        await do("poll", aj.Snooze(60) if len(done) == 2 else None)
        return len(done) > 2

    if not await ctx.step("poll until ready" if is_fixed else "poll", poll):
        raise aj.Snooze(60)


@mistake("commit the transaction inside one step", fixed="debit credit")
async def transaction_across_steps(ctx: aj.DurableContext, is_fixed: bool) -> None:
    async def transfer() -> None:
        async with current_runtime().store.engine.begin() as tx:
            await tx.execute(text("SELECT 1"))
            for entry in ("debit", "credit"):
                await (do(entry) if is_fixed else ctx.step(entry, do, entry))

    await (ctx.step("transfer", transfer) if is_fixed else transfer())


@mistake("Call the enclosing function directly", fixed="inner")
async def nested_step(ctx: aj.DurableContext, is_fixed: bool) -> None:
    async def outer() -> None:
        await ctx.step("inner", do, "inner")

    await (outer() if is_fixed else ctx.step("outer", outer))


@mistake("Call the enclosing function directly", fixed="awake")
async def sleep_in_a_step(ctx: aj.DurableContext, is_fixed: bool) -> None:
    async def outer() -> None:
        await ctx.sleep("pause", 60)
        await do("awake")

    await (outer() if is_fixed else ctx.step("outer", outer))


@mistake("await ctx.gather(...)", fixed="bob ada")
async def asyncio_gather(ctx: aj.DurableContext, is_fixed: bool) -> None:
    async def remind(to: str, seconds: float) -> None:
        await ctx.sleep(f"pause {to}", seconds)
        await ctx.step(f"mail {to}", do, to)

    gather: Any = ctx.gather if is_fixed else asyncio.gather
    await gather(remind("ada", 120), remind("bob", 30))


@mistake("await ctx.gather(...)", fixed="mail charge")
async def task_group(ctx: aj.DurableContext, is_fixed: bool) -> None:
    steps = ctx.step("charge", do_slowly, "charge"), ctx.step("mail", do, "mail")
    if is_fixed:
        await ctx.gather(*steps)
        return
    async with asyncio.TaskGroup() as group:
        for step in steps:
            group.create_task(step)


@mistake("in a task of your own", fixed="0 1 2")
async def task_that_reminds_during_a_wait(ctx: aj.DurableContext, is_fixed: bool) -> None:
    async def remind() -> None:
        for number in range(3):
            await ctx.dispatch(f"ask {number}", note, str(number))
            if await ctx.wait_for("answer", bool, timeout=60):
                return

    if is_fixed:
        await remind()
        return
    reminding = asyncio.create_task(remind())
    try:
        await ctx.wait_for("stop", bool)
    finally:
        reminding.cancel()
        await asyncio.gather(reminding, return_exceptions=True)


@mistake("in a task of your own", fixed="0 1 2")
async def task_that_listens_for_a_message(ctx: aj.DurableContext, is_fixed: bool) -> None:
    listening = None if is_fixed else asyncio.create_task(ctx.wait_for("stop", bool))
    await asyncio.sleep(0)
    try:
        for number in range(3):
            if is_fixed and await ctx.wait_for("stop", bool, timeout=0):
                return
            await ctx.step(f"mail {number}", do, str(number))
    finally:
        if listening is not None:
            await asyncio.gather(listening, return_exceptions=True)


@mistake("ctx.options(timeout=...).step(...)", refused="ping", fixed="ping ping")
async def asyncio_timeout(ctx: aj.DurableContext, is_fixed: bool) -> None:
    async def expire(limit: asyncio.Timeout) -> None:
        limit.reschedule(0)
        await hang("ping")

    if is_fixed:
        with suppress(aj.StepFailed):
            await ctx.options(retry=aj.Retry(1), timeout=2).step("ping", hang, "ping")
    else:
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                await ctx.step("ping", expire, limit)


@mistake("Return a JSON value", refused="connect", fixed="connect connect")
async def unstorable_result(ctx: aj.DurableContext, is_fixed: bool) -> None:
    await ctx.step("connect", lambda: [do_sync("connect"), None if is_fixed else object()])


@mistake("Make the type accept the old value", refused="count", fixed="count")
async def changed_result_type(ctx: aj.DurableContext, is_fixed: bool) -> None:
    await ctx.step("count", do if is_fixed or ctx.attempt == 1 else int, "count")
    await ctx.sleep("pause", 60)


@mistake("Raise it from the handler")
async def continue_as_new_in_a_step(ctx: aj.DurableContext, is_fixed: bool) -> None:
    async def restart() -> None:
        if not is_fixed:
            raise aj.ContinueAsNew

    await ctx.step("restart", restart)


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("name", "is_caught"),
    # The runtime cannot see a Snooze that the handler catches.
    [(name, is_caught) for name in MISTAKES for is_caught in (False, True) if not (is_caught and "snooze" in name)],
)
async def test_mistake_is_refused_and_retry_resumes_after_the_fix(
    sqlite_url: str, name: str, is_caught: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    form, advice, refused_effects, all_effects = MISTAKES[name]
    if "transaction" in name or "thread" in name:  # The virtual clock has to wait for real work.
        monkeypatch.setattr("actorjobs._worker.idle.STALLED_SECONDS", 60)
    is_fixed = False

    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("before", do, "before")
        with suppress(BaseException) if is_caught else nullcontext():
            await form(ctx, is_fixed)
        await ctx.step("after", do, "after")

    job = define(handler)
    async with JobHarness(job, note, store=sqlite_url) as harness:
        handle = await job.dispatch()
        await harness.advance(minutes=10)
        refused = await report(handle.id)
        assert (refused.run.state, [error.name for error in refused.run.errors]) == ("dead_lettered", ["NotDurable"])
        assert advice in refused.error.message
        assert done == ["before", *refused_effects]

        is_fixed = True
        await harness.runtime.runs.retry(handle.id)
        await harness.advance(minutes=10)
        assert ((await handle.run()).state, done) == ("succeeded", ["before", *all_effects, "after"])


async def test_refusal_points_to_the_line_of_the_mistake(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await note.dispatch("the mistake")

    assert 'note.dispatch("the mistake")' in (await run_to_completion(sqlite_url, handler, note)).error.stack


async def test_handler_cannot_succeed_by_catching_a_refusal(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> str:
        with suppress(BaseException):
            await note.dispatch("mail")
        return "sent"

    finished = await run_to_completion(sqlite_url, handler, note)
    assert (finished.run.state, finished.error.name, done) == ("dead_lettered", "NotDurable", [])


async def test_refusal_in_a_task_that_nothing_awaits_ends_the_attempt(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        task = asyncio.create_task(ctx.sleep("pause", DAY))
        task.add_done_callback(asyncio.Task.exception)
        await hang("waiting")

    assert (await run_to_completion(sqlite_url, handler)).error.name == "NotDurable"


async def test_running_step_is_recorded_after_a_refusal_in_another_branch(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def pay() -> None:
            await ctx.step("charge", do_slowly, "charge", 5)
            await ctx.step("ship", do, "ship")

        await ctx.now("start")
        await ctx.gather(pay(), note.dispatch("mail"))

    finished = await run_to_completion(sqlite_url, handler, note)
    assert (finished.error.name, done) == ("NotDurable", ["charge"])
    assert finished.states == {"start": "done", "charge": "done"}


async def test_dispatch_as_a_step_function_is_advised_to_return_an_id(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("mail", note.dispatch, "mail")

    finished = await run_to_completion(sqlite_url, handler, note)
    assert (finished.error.name, done) == ("InvalidOption", [])
    assert "a function that returns the run's ID" in finished.error.message


async def test_step_cannot_take_the_name_of_a_dispatch(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await (ctx.dispatch("mail", note, "job") if ctx.attempt == 1 else ctx.step("mail", do, "step"))
        await ctx.sleep("pause", DAY)

    finished = await run_to_completion(sqlite_url, handler, note)
    assert (finished.error.name, done) == ("NotDurable", ["job"])
    assert "recorded as a dispatch but is now a step" in finished.error.message


@pytest.mark.usefixtures("handler_does_io")
async def test_step_cannot_leave_its_transaction_open(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        connection = current_runtime().store.engine.connect()

        async def book() -> None:
            await connection.start()
            await connection.execute(text("SELECT 1"))

        try:
            await ctx.step("book", book)
        finally:
            await connection.close()

    finished = await run_to_completion(every_url, handler)
    assert (finished.error.name, finished.states) == ("NotDurable", {"book": "pending"})
    assert "open at the end of step 'book'" in finished.error.message
