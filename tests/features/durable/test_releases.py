"""A run keeps its position and its compensation when a release changes its handler."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import actorjobs as aj
from tests.features.durable.effects import DAY, Report, define, do, done, flaky, note, report

Operation = Callable[[aj.DurableContext], Awaitable[object]]


class Releases:
    """One run, which a new release of its job continues in each call of `deploy`."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._clock = aj.VirtualClock()
        self._run_id = ""
        self.explanation = ""

    async def deploy(
        self,
        handler: Callable[..., Any],
        action: str = "",
        seconds: float = 40,
        from_step: str | None = None,
        **options: Any,
    ) -> Report:
        job = define(handler, **options)
        async with aj.Runtime(store=self._url, jobs=[job, note], clock=self._clock) as runtime:
            self._run_id = self._run_id or (await job.dispatch()).id
            if from_step:
                await runtime.runs.retry(self._run_id, from_step=from_step)
            elif action:
                self._run_id = (await getattr(runtime.runs, action)(self._run_id)).id
            await self._clock.advance(seconds=seconds)
            self.explanation = " ".join((await runtime.runs.explain(self._run_id)).reasons)
            return await report(self._run_id)


async def nothing(ctx: aj.DurableContext) -> None:
    pass


async def use_result(ctx: aj.DurableContext) -> None:
    assert (await ctx.step("audit", do, "audit")).upper() == "AUDIT"


async def await_child(ctx: aj.DurableContext) -> None:
    await ctx.wait_for(await ctx.dispatch("audit", note, "audit"))


ADDED: dict[str, Operation] = {
    "step": lambda ctx: ctx.step("audit", do, "audit"),
    "result": use_result,
    "backoff": lambda ctx: ctx.step("audit", flaky, "audit"),
    "sleep": lambda ctx: ctx.sleep("audit", DAY),
    "wait": lambda ctx: ctx.wait_for("audit"),
    "child": await_child,
    "gather": lambda ctx: ctx.gather(ctx.step("audit", do, "audit"), ctx.sleep("a", DAY), ctx.sleep("b", DAY)),
}


def order(
    *,
    first: Operation = nothing,
    second: Operation = nothing,
    body: Operation = lambda ctx: ctx.gather(ctx.wait_for("paid"), ctx.sleep("pause", DAY)),
    catches: Any = (Exception, aj.RunCanceled),
    refund_failures: int = 0,
) -> Callable[..., Any]:
    async def handler(ctx: aj.DurableContext) -> None:
        await first(ctx)
        await ctx.step("charge", do, "charge")
        await second(ctx)
        try:
            await body(ctx)
            await ctx.step("ship", do, "ship")
        except catches:
            await ctx.compensate("refund", flaky, "refund", refund_failures)
            raise

    return handler


async def bug(ctx: aj.DurableContext) -> None:
    raise KeyError("carrier")


def effects() -> list[str]:
    return [effect for effect in done if effect != "audit"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("where", ["first", "second"])
@pytest.mark.parametrize("added", ADDED)
async def test_cancellation_passes_an_added_operation(sqlite_url: str, added: str, where: str) -> None:
    releases = Releases(sqlite_url)
    await releases.deploy(order())
    change: dict[str, Any] = {where: ADDED[added]}
    finished = await releases.deploy(order(**change), "cancel")
    if where == "second" and added == "result":  # The step might just as well follow a removed wait.
        assert (finished.run.state, done) == ("dead_lettered", ["charge"])
        assert "It has not compensated" in finished.error.message
        finished = await releases.deploy(order(), "retry")
    assert (finished.run.state, effects()) == ("canceled", ["charge", "refund"])
    assert finished.states["wait_for(paid)"] == "canceled"


async def test_deadline_passes_an_added_step_of_a_def_handler(every_url: str) -> None:
    def handler(ctx: aj.DurableContext, items: list[str] = ["room"]) -> None:  # noqa: B006
        item = items.pop()  # Each call needs its own payload.
        if ctx.attempt > 1:
            ctx.step_sync("audit", done.append, "audit")
        try:
            ctx.wait_for_sync("paid")
        except aj.RunCanceled:
            ctx.compensate_sync("release", done.append, item)
            raise

    finished = await Releases(every_url).deploy(handler, deadline=20)
    assert (finished.run.state, done) == ("canceled", ["audit", "room"])


@pytest.mark.slow
@pytest.mark.parametrize("body", [nothing, ADDED["wait"]], ids=["removed", "renamed"])
async def test_cancellation_does_not_wait_for_a_removed_operation(sqlite_url: str, body: Operation) -> None:
    releases = Releases(sqlite_url)
    await releases.deploy(order(first=ADDED["step"]))
    finished = await releases.deploy(order(body=body), "cancel")
    assert (finished.run.state, effects()) == ("canceled", ["charge", "refund"])


@pytest.mark.slow
async def test_added_step_that_fails_delays_the_compensation_until_a_retry(every_url: str) -> None:
    releases = Releases(every_url)
    await releases.deploy(order())
    handler = order(first=lambda ctx: ctx.step("audit", flaky, "audit", 3))
    assert (await releases.deploy(handler, "cancel")).run.state == "dead_lettered"
    assert ((await releases.deploy(handler, "retry")).run.state, effects()) == ("canceled", ["charge", "refund"])


@pytest.mark.slow_variants
@pytest.mark.parametrize("body", [nothing, bug], ids=["fixed", "not fixed"])
@pytest.mark.parametrize("added", ADDED)
async def test_compensation_finishes_after_a_release(sqlite_url: str, added: str, body: Operation) -> None:
    releases = Releases(sqlite_url)
    await releases.deploy(order(body=bug, refund_failures=1), seconds=1)
    finished = await releases.deploy(order(first=ADDED[added], body=body))
    if added == "result":  # The step might just as well follow the fixed bug, and rely on the charge.
        assert (finished.run.state, done) == ("dead_lettered", ["charge", "refund"])
        assert "incomplete at step 'refund'" in releases.explanation
        finished = await releases.deploy(order(body=body), from_step="refund")
    assert (finished.run.state, effects()) == ("dead_lettered", ["charge", "refund", "refund"])
    assert "It has compensated" in releases.explanation


async def test_compensation_that_the_handler_cannot_reach_leaves_a_way_out(every_url: str) -> None:
    releases = Releases(every_url)
    await releases.deploy(order(second=ADDED["step"], body=bug, refund_failures=1), seconds=1)
    fixed = order(body=nothing, catches=KeyError)
    assert ((await releases.deploy(fixed)).error.name, effects()) == ("NotDurable", ["charge", "refund"])
    assert "Undo any remaining effects yourself" in releases.explanation
    assert (await releases.deploy(fixed, "replay")).run.state == "succeeded"


@pytest.mark.slow
async def test_retry_repeats_a_failure_that_an_added_step_has_followed(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        if ctx.attempt > 1:
            await ctx.step("audit", do, "audit")
        await ctx.gather(ctx.step("mail", flaky, "mail"), ctx.sleep("pause", 20))

    releases = Releases(sqlite_url)
    assert (await releases.deploy(handler, retry=aj.Retry(1))).run.state == "dead_lettered"
    assert (await releases.deploy(handler, "retry")).run.state == "succeeded"


@pytest.mark.parametrize("added", ["sleep", "wait"])
async def test_run_that_continues_after_compensating_does_not_skip_an_added_operation(
    sqlite_url: str, added: str
) -> None:
    async def notify(ctx: aj.DurableContext) -> None:
        try:
            await ctx.step("email", do, "email", aj.Fail("bounced"))
        except aj.StepFailed:
            await ctx.compensate("text", flaky, "text")

    releases = Releases(sqlite_url)
    await releases.deploy(order(body=notify), seconds=1)
    waiting = await releases.deploy(order(first=ADDED[added], body=notify))
    assert (waiting.run.state, done) == ("scheduled", ["charge", "email", "text", "text"])


async def test_inconclusive_dry_run_starts_no_step(sqlite_url: str) -> None:
    releases = Releases(sqlite_url)
    await releases.deploy(order())
    finished = await releases.deploy(order(body=use_result), "cancel")
    assert (finished.run.state, done) == ("canceled", ["charge", "refund"])


@pytest.mark.slow
@pytest.mark.parametrize("added", ["step", "result", "backoff", "child"])
async def test_step_can_be_added_before_a_compensation(sqlite_url: str, added: str) -> None:
    async def notify(ctx: aj.DurableContext) -> None:
        try:
            await ctx.step("email", do, "email", aj.Fail("bounced"))
        except aj.StepFailed:
            await ctx.compensate("text", do, "text")
        await ctx.sleep("pause", 5)

    releases = Releases(sqlite_url)
    await releases.deploy(order(body=notify), seconds=1)
    finished = await releases.deploy(order(first=ADDED[added], body=notify))
    assert (finished.run.state, effects()) == ("succeeded", ["charge", "email", "text", "ship"])


@pytest.mark.slow
async def test_plain_handler_postpones_a_run_with_steps(every_url: str) -> None:
    async def plain() -> None:
        await do("plain")

    releases = Releases(every_url)
    await releases.deploy(order(), seconds=1)
    assert (await releases.deploy(plain, "cancel", 1)).run.state == "scheduled"
    assert "A worker has postponed it. The run has recorded steps" in releases.explanation
    assert ((await releases.deploy(order(), seconds=70)).run.state, done) == ("canceled", ["charge", "refund"])


@pytest.mark.slow
@pytest.mark.parametrize("methods", [("step", "compensate"), ("compensate", "step")])
async def test_release_can_change_the_method_of_a_pending_refund(every_url: str, methods: tuple[str, str]) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await ctx.step("ship", do, "ship", aj.Fail("out of stock"))
        except aj.StepFailed:
            await getattr(ctx, methods[ctx.attempt > 1])("refund", flaky, "refund")
            raise

    releases = Releases(every_url)
    await releases.deploy(handler)
    assert done == ["ship", "refund", "refund"]
    assert "It has compensated" in releases.explanation


async def test_cleanup_before_a_compensation_does_not_let_a_fixed_handler_continue(sqlite_url: str) -> None:
    async def body(ctx: aj.DurableContext) -> None:
        try:
            await flaky("audit")
            await ctx.step("pack", do, "pack")
        finally:
            await ctx.step("clean up", do, "clean up")

    finished = await Releases(sqlite_url).deploy(order(body=body, refund_failures=1))
    assert (finished.run.state, effects()) == ("dead_lettered", ["charge", "clean up", "refund", "refund"])
