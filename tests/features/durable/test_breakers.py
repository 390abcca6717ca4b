"""The outcomes of steps that count for a circuit breaker."""

from __future__ import annotations

import pytest

import actorjobs as aj
from actorjobs.testing.harness import JobHarness
from tests.features.durable.effects import DAY, Declined, define, do, done, hang

BREAKER = aj.Breaker(after=1, of=1, pause=60)
NO_RETRY = aj.Retry(attempts=1, never=(Declined, aj.errors.AttemptTimedOut))


async def charge(problem: str) -> None:
    if problem == "timeout":
        await hang(problem)
    await do(problem, {"outage": OSError(), "decline": Declined(), "fail": aj.Fail("Declined")}.get(problem))


async def pay(ctx: aj.DurableContext, problem: str, reaction: str = "raise") -> None:
    try:
        await ctx.step("charge", charge, problem)
    except aj.StepFailed as error:
        match reaction:
            case "raise":
                await ctx.step("undo", do, "undo")
                raise
            case "wrap":
                raise RuntimeError from error
            case "decline":
                raise Declined from error
            case "sleep":
                await ctx.sleep("pause", DAY)
            case _:
                pass


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("problem", "reaction", "opens"),
    [
        ("timeout", "raise", True),
        ("outage", "raise", True),
        ("outage", "wrap", True),
        ("decline", "raise", False),
        ("fail", "raise", False),
        ("decline", "wrap", False),
        ("outage", "decline", False),
        ("outage", "return", False),
        ("outage", "sleep", False),
        ("timeout", "return", False),
    ],
)
async def test_only_an_uncaught_transient_failure_opens_the_breaker(problem: str, reaction: str, opens: bool) -> None:
    job = define(pay, retry=NO_RETRY, timeout=5, limits=BREAKER)
    async with JobHarness(job, store="sqlite://") as harness:
        await job.dispatch(problem, reaction)
        await harness.advance(10)
        await job.dispatch("valid")
        await harness.advance(10)
    assert ("valid" not in done) is opens


@pytest.mark.slow_variants
@pytest.mark.parametrize("reaction", ["raise", "sleep"])
async def test_probe_with_a_non_retryable_error_closes_the_breaker(reaction: str) -> None:
    job = define(pay, retry=NO_RETRY, limits=BREAKER)
    async with JobHarness(job, store="sqlite://") as harness:
        for problem in ("outage", "decline", "valid"):
            await job.dispatch(problem, reaction if problem == "decline" else "raise")
            await harness.advance(1)
        assert done == ["outage", "undo"]
        await harness.advance(65)
    assert "valid" in done


@pytest.mark.slow
async def test_parent_that_fails_with_its_child_leaves_the_breaker_closed() -> None:
    child = aj.job("durable:charge", retry=NO_RETRY)(charge)

    async def parent(ctx: aj.DurableContext, problem: str) -> None:
        await ctx.wait_for(await ctx.dispatch("charge", child, problem))

    job = define(parent, limits=BREAKER)
    async with JobHarness(job, child, store="sqlite://") as harness:
        for problem in ("decline", "valid"):
            await job.dispatch(problem)
            await harness.advance(5)
    assert done == ["decline", "valid"]
