"""The entries that the tries of a step record, and the results of their attempts."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._jobs.dispatch.routing import current_effect_scope
from actorjobs._jobs.durable.steps import CLEANUP_SECONDS
from actorjobs._jobs.durable.values import decode_failure
from actorjobs._jobs.handler.context import Signal
from actorjobs._model.durable import EffectKey, Entry
from actorjobs._model.lifecycle import Suspension
from actorjobs._model.run import Outcome
from actorjobs.errors import AttemptCanceled, AttemptTimedOut, LeaseLost, UnexpectedCancellation, WorkerIncompatible
from tests.jobs.durable.support import START, Attempt, at, build_done, throw

EARLIER = build_done("earlier", 1, result='""')


@pytest.mark.parametrize(
    ("error", "delay", "kind"),
    [
        (OSError(), 10, OSError),
        (aj.RetryLater(7), 7, aj.RetryLater),
        (asyncio.CancelledError(), 10, UnexpectedCancellation),
    ],
)
async def test_failed_try_ends_the_attempt_without_counting_against_the_run(
    error: BaseException, delay: float, kind: type[Exception]
) -> None:
    attempt = Attempt(Entry("a", "step", failures=1, started_at=at(-5), due_at=START))
    result = await attempt.run(lambda ctx: ctx.options(shield=True).step("a", throw, error))
    assert (result.outcome, result.delay, result.counts, result.error.name) == ("failed", delay, False, kind.__name__)
    assert result.suspension == Suspension()
    started, failed = attempt.saved
    assert started == Entry("a", "step", seq=1, failures=1, started_at=at(-5))
    assert failed == started._replace(seq=2, failures=2, error=failed.error, due_at=at(delay), is_shielded=True)
    assert decode_failure(failed).matches(kind)


@pytest.mark.parametrize(
    ("error", "retry", "is_exhausted"),
    [
        (OSError(), aj.Retry(2), True),
        (OSError(), aj.Retry(9, backoff=aj.Fixed(10), max_elapsed=14), True),
        (OSError(), aj.Retry(2, never=OSError), False),
        (aj.Fail("No."), aj.Retry(9), False),
    ],
)
async def test_final_failure_dead_letters_the_run(error: Exception, retry: aj.Retry, is_exhausted: bool) -> None:
    attempt = Attempt(Entry("a", "step", failures=1, started_at=at(-5)))
    result = await attempt.run(lambda ctx: ctx.options(retry=retry).step("a", throw, error))
    assert (result.permanent, result.is_exhausted, result.is_transient) == (True, is_exhausted, is_exhausted)
    assert result.error.name == "StepFailed"
    assert result.error.stack.endswith(f"StepFailed: {result.error.message}\n")
    assert (attempt.states, attempt.roles, attempt.entries["a"].due_at) == ({"a": "failed"}, {"a": "raised"}, None)
    assert attempt.journal.suspension().has_progressed is not is_exhausted


@pytest.mark.parametrize(("max_elapsed", "started_at"), [(None, 0), (100, 20)])
async def test_snooze_does_not_count_toward_max_elapsed(max_elapsed: float | None, started_at: float) -> None:
    attempt = Attempt(retry=aj.Retry(max_elapsed=max_elapsed))
    result = await attempt.run(lambda ctx: ctx.step("a", throw, aj.Snooze(20)))
    assert (result.outcome, result.delay) == (Outcome.SUSPENDED, 20)
    assert attempt.entries["a"] == Entry("a", "step", seq=2, due_at=at(20), started_at=at(started_at))


async def test_error_that_concerns_the_worker_is_not_a_failure_of_the_step() -> None:
    async def run(error: Exception, attempts: int) -> tuple[Any, int]:
        attempt = Attempt(retry=aj.Retry(attempts))
        return await attempt.run(lambda ctx: ctx.step("a", throw, error)), attempt.entries["a"].failures

    for error in (LeaseLost("Lost."), aj.RestartActor("Broken.")):
        assert await run(error, 1) == (error, 0)
    result, failures = await run(WorkerIncompatible("Too old."), 2)
    assert (result.outcome, result.delay > 0, result.error.message, failures) == ("snoozed", True, "Too old.", 0)
    result, failures = await run(WorkerIncompatible("Too old."), 1)
    assert (result.permanent, failures) == (True, 1)


@pytest.mark.parametrize("how", ["awaits", "blocks and raises", "blocks and checks"])
async def test_try_times_out(how: str) -> None:
    attempt = Attempt(timeout=2, retry=aj.Retry(2, backoff=aj.Fixed(10)))

    async def work() -> None:
        [(seconds, (entry, result))] = attempt.watches
        assert (seconds, entry.failures, entry.due_at) == (2 + CLEANUP_SECONDS, 1, at(10))
        assert (result.outcome, result.delay, result.suspension) == (Outcome.TIMED_OUT, 10, Suspension())
        attempt.ctx.check_canceled()
        if how == "awaits":
            await asyncio.Event().wait()
        attempt.now = lambda: at(2)
        if how == "blocks and checks":
            with pytest.raises(AttemptCanceled):
                attempt.ctx.check_canceled()
            attempt.ctx.check_canceled()
        raise OSError

    result = await attempt.run(lambda ctx: ctx.step("a", work))
    assert (result.outcome, attempt.watches) == (Outcome.TIMED_OUT, [])
    assert attempt.now() < at(3)
    assert decode_failure(attempt.entries["a"]).matches(AttemptTimedOut)
    assert attempt.replacements == ([False] if how == "awaits" else [])


@pytest.mark.parametrize(
    ("entries", "is_last_chance", "kind", "states"),
    [
        ([], False, "step", ["pending", "done"]),
        ([EARLIER], False, "step", ["done"]),
        ([EARLIER], True, "step", ["pending", "done"]),
        ([EARLIER], False, "compensate", ["pending", "done"]),
        ([Entry("a", "step")], False, "compensate", ["pending", "done"]),
        ([Entry("a", "compensation")], False, "compensate", ["done"]),
    ],
)
async def test_start_is_recorded_only_if_a_crash_must_not_hide_it(
    entries: list[Entry], is_last_chance: bool, kind: str, states: list[str]
) -> None:
    attempt = Attempt(*entries, is_last_chance=is_last_chance)
    await attempt.run(lambda ctx: getattr(ctx, kind)("a", attempt.effect, "a"))
    assert [entry.state for entry in attempt.saved] == states


@pytest.mark.parametrize(
    ("entries", "was_interrupted", "effects"),
    [
        ([EARLIER], False, []),
        ([EARLIER], True, ["a"]),
        ([EARLIER, Entry("a", "step", seq=2)], False, ["a"]),
        ([EARLIER, Entry("a", "step", seq=2, due_at=START)], True, []),
    ],
)
async def test_only_a_step_that_may_have_started_finishes_before_a_cancellation(
    entries: list[Entry], was_interrupted: bool, effects: list[str]
) -> None:
    attempt = Attempt(*entries, is_canceled=True, was_interrupted=was_interrupted)
    result = await attempt.run(lambda _: attempt.step("earlier", "a", "b"))
    assert (type(result), attempt.effects) == (aj.Cancel, effects)


async def test_shutdown_lets_no_step_start() -> None:
    attempt = Attempt(EARLIER)
    attempt.journal.notify(Signal.DRAIN)
    result = await attempt.run(lambda _: attempt.step("earlier", "a"))
    assert (result.outcome, result.delay, attempt.effects) == (Outcome.INTERRUPTED, 0, [])
    assert attempt.saved == [Entry("a", "step", seq=2, due_at=START, started_at=START)]
    assert attempt.journal.signals == [Signal.DRAIN]


async def test_checkpoint_lasts_until_the_step_succeeds() -> None:
    attempt = Attempt(Entry("a", "step", failures=1, checkpoint='{"n":1}'))
    ctx = attempt.ctx

    async def work() -> list[Any]:
        before = ctx.state
        await ctx.checkpoint(n=2)
        return [before, ctx.state, ctx.step_failures, ctx.is_last_attempt]

    result = await attempt.run(lambda _: ctx.step("a", work))
    assert result.value == [{"n": 1}, {"n": 2}, 1, False]
    assert [(entry.seq, entry.checkpoint) for entry in attempt.saved] == [(1, '{"n":2}'), (2, None)]
    assert (ctx.state, ctx.step_failures) == ({}, 0)


async def test_equal_effects_are_numbered_per_checkpoint() -> None:
    attempt = Attempt()
    keys: list[tuple[str, str]] = []

    async def work() -> None:
        scope: Any = current_effect_scope()
        assert scope.effect_key("Sending", None) == ("", "")
        for _ in range(2):
            keys.extend(scope.effect_key("Sending", "x", spans_checkpoints=spans) for spans in (False, False, True))
            await attempt.ctx.checkpoint(n=1)

    await attempt.run(lambda ctx: ctx.step("a", work))
    parsed = [EffectKey.parse(key) for key, _ in keys]
    assert [key.number for key in parsed] == ["1", "2", "1", "1", "2", "2"]
    assert [bool(key.checkpoint) for key in parsed] == [False, False, False, True, True, False]
    assert len({shared for _, shared in keys}) == 6
