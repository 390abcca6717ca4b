from __future__ import annotations

import pytest

import actorjobs as aj
from actorjobs._brokers.rabbitmq.pace import Pace
from actorjobs._engine.fetcher import Load


@pytest.fixture
def load() -> Load:
    load = Load(3)
    load.average_seconds = 0.0
    return load


def end_attempts(pace: Pace, count: int) -> None:
    for _ in range(count):
        pace.attempt_ended()


def test_pool_is_fast_after_more_than_two_attempts_per_slot_within_a_tick(load: Load, clock: aj.VirtualClock) -> None:
    pace = Pace(load, clock)
    assert not pace.is_fast
    end_attempts(pace, 6)
    pace.tick()
    end_attempts(pace, 6)
    assert not pace.is_fast
    end_attempts(pace, 1)
    assert pace.is_fast
    assert pace.attempts_ended == 13


def test_pool_with_long_runs_is_never_fast(load: Load, clock: aj.VirtualClock) -> None:
    load.average_seconds = 1.0
    pace = Pace(load, clock)
    end_attempts(pace, 100)
    assert not pace.is_fast


def test_only_a_tick_makes_a_pool_slow_again(load: Load, clock: aj.VirtualClock) -> None:
    pace = Pace(load, clock)
    end_attempts(pace, 7)
    pace.tick()
    end_attempts(pace, 1)
    assert pace.is_fast
    pace.tick()
    assert not pace.is_fast


def test_fast_pool_with_longer_runs_stays_fast_above_eight_attempts_per_slot(
    load: Load, clock: aj.VirtualClock
) -> None:
    pace = Pace(load, clock)
    end_attempts(pace, 25)
    load.average_seconds = 0.06
    pace.tick()
    assert pace.is_fast
    end_attempts(pace, 24)
    pace.tick()
    assert not pace.is_fast
    end_attempts(pace, 25)
    pace.tick()
    assert not pace.is_fast


async def test_claim_is_recent_from_the_first_check_that_follows_it(load: Load, clock: aj.VirtualClock) -> None:
    pace = Pace(load, clock)
    assert not pace.has_claimed_within(1.0)

    load.busy = 1
    await clock.advance(10)
    assert pace.has_claimed_within(1.0)

    load.busy = 0
    pace.attempt_ended()  # The end of a run is not a claim.
    await clock.advance(0.75)
    assert pace.has_claimed_within(1.0)
    await clock.advance(0.25)
    assert not pace.has_claimed_within(1.0)

    load.busy = 1
    assert pace.has_claimed_within(1.0)
