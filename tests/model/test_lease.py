"""The intervals and deadlines of a lease. See also `tests/worker/liveness/test_rules.py`."""

from __future__ import annotations

import pytest

from actorjobs._model.lease import MAX_LEASE, MIN_LEASE, LeaseTiming, Phase, phase


def test_lease_lasts_15_seconds_by_default_and_from_3_to_300() -> None:
    assert (MIN_LEASE, LeaseTiming().seconds, MAX_LEASE) == (3, 15, 300)


@pytest.mark.parametrize(
    ("lease", "expected"), [(3, (1, 0.2, 0.1, 0.4)), (15, (5, 1, 0.5, 2)), (300, (5, 1, 0.5, 2))], ids=str
)
def test_intervals_shrink_with_a_short_lease_but_never_grow(lease: float, expected: tuple[float, ...]) -> None:
    timing = LeaseTiming(lease)
    intervals = (timing.heartbeat_interval, timing.retry_delay, timing.check_interval, timing.rescue_interval)
    assert intervals == pytest.approx(expected)


def test_deadlines_are_fixed_fractions_of_the_lease() -> None:
    timing = LeaseTiming(300)
    assert (timing.claim_within, timing.cancel_after, timing.abandon_after) == (160, 200, 280)


def test_resumed_process_keeps_claiming_while_its_lease_is_fresh() -> None:
    assert phase(7.9, LeaseTiming(15), has_resumed=True) is Phase.CLAIMING
