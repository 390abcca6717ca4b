"""Sequences of dispatches and operator actions that must not charge twice, or drop new work.

Each one is the counterexample to a plausible rule for `ctx.idempotency_key`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

import actorjobs as aj
from actorjobs.testing.harness import JobHarness

pytestmark = pytest.mark.slow

charges: dict[str, int] = {}
"""The amount that the provider has charged, by idempotency key."""


@aj.job("repeated:charge", retry=aj.Retry(attempts=1))
async def charge(ctx: aj.JobContext, cents: int, error: str | None = None) -> None:
    charges.setdefault(ctx.idempotency_key, cents)
    if error == "timeout":
        raise TimeoutError
    if error == "fail":
        raise aj.Fail("The request timed out.")


keyed = charge.options(idempotency_key="order-1")


@pytest.fixture(autouse=True)
def _reset_charges() -> None:
    charges.clear()


@pytest.fixture
async def harness(every_url: str) -> AsyncIterator[JobHarness]:
    async with JobHarness(charge, store=every_url) as harness:
        yield harness


@pytest.mark.parametrize("error", ["timeout", "fail"])
async def test_other_payload_after_a_failure_is_not_charged(harness: JobHarness, error: str) -> None:
    first = await keyed.dispatch(100, error)
    await harness.advance(1)
    await keyed.dispatch(200)
    await harness.advance(1)
    with pytest.raises(aj.RunStateConflict, match="obsolete"):
        await harness.runtime.runs.replay(first.id, payload={"cents": 300})
    await harness.advance(1)
    assert list(charges.values()) == [100]


@pytest.mark.parametrize("error", ["timeout", "fail"])
async def test_edited_replay_of_a_failure_is_not_charged(harness: JobHarness, error: str) -> None:
    first = await keyed.dispatch(100, error)
    await harness.advance(1)
    replay = await harness.runtime.runs.replay(first.id, payload={"cents": 300})
    await harness.advance(1)
    assert ((await replay.run()).state, list(charges.values())) == ("succeeded", [100])


async def test_dispatch_after_a_deleted_timeout_is_not_charged(harness: JobHarness) -> None:
    first = await keyed.dispatch(100, "timeout")
    await harness.advance(1)
    await harness.runtime.runs.delete(first.id)
    await keyed.dispatch(100)
    await harness.advance(1)
    assert list(charges.values()) == [100]


async def test_edited_replay_that_is_submitted_twice_is_charged_once(harness: JobHarness) -> None:
    first = await charge.dispatch(100)
    await harness.advance(1)
    await harness.runtime.runs.replay(first.id, payload={"cents": 200}, again=True)
    await harness.advance(1)
    with pytest.raises(aj.RunStateConflict, match="already been replayed"):
        await harness.runtime.runs.replay(first.id, payload={"cents": 200}, again=True)
    await harness.advance(1)
    assert list(charges.values()) == [100, 200]
