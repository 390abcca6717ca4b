"""The first reason to close the gate decides the result of the attempt."""

from __future__ import annotations

from contextlib import suppress
from unittest.mock import AsyncMock

import pytest

import actorjobs as aj
from actorjobs._model.run import CancelReason, Outcome
from actorjobs.errors import LeaseLost, NotDurable, StoreUnavailable
from tests.jobs.durable.support import Attempt, assert_refused, build_done

RESERVE = build_done("reserve", 1, result='"reserve"')


async def charge_and_refund(attempt: Attempt) -> None:
    with suppress(BaseException):
        await attempt.step("reserve", "charge")
    await attempt.ctx.compensate("refund", attempt.effect, "refund")


@pytest.mark.parametrize("response", [False, LeaseLost("Lost.")])
async def test_attempt_that_has_lost_its_run_starts_nothing_else(response: object) -> None:
    attempt = Attempt(RESERVE)
    attempt.save = AsyncMock(side_effect=[response])
    result = await attempt.run(lambda _: charge_and_refund(attempt))
    assert (result.outcome, result.error.name) == (Outcome.INTERRUPTED, "LeaseLost")
    assert (attempt.ctx.cancel_reason, attempt.effects) == (CancelReason.LOST, ["charge"])


async def test_handler_cannot_compensate_for_an_error_of_the_store() -> None:
    attempt = Attempt(RESERVE)
    error = StoreUnavailable("Down.")
    attempt.save = AsyncMock(side_effect=error)
    assert await attempt.run(lambda _: charge_and_refund(attempt)) is error
    assert attempt.effects == ["charge"]


async def test_handler_that_ignores_a_broken_rule_is_interrupted() -> None:
    attempt = Attempt()

    async def handler(ctx: aj.DurableContext) -> None:
        with suppress(NotDurable):
            attempt.journal.gate.reject("First.")
        attempt.journal.gate.fail(NotDurable("Second."))
        await attempt.clock.sleep(100)

    assert_refused(await attempt.run(handler), "First.")
    assert attempt.ctx.cancel_reason == CancelReason.SUSPENDED
