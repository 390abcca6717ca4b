"""The pure rules of a lease, and the invariant that links them."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from actorjobs._model.lease import MAX_LEASE, MIN_LEASE, LeaseTiming, LockState, Phase, Verdict, phase, verdict


@pytest.mark.parametrize(("age", "expected"), [(8, Phase.HOLDING), (10, Phase.CANCELING), (14, Phase.SURRENDERED)])
def test_phase_changes_at_its_deadline(age: float, expected: Phase) -> None:
    assert phase(age - 0.001, LeaseTiming(15)) == expected - 1
    assert phase(age, LeaseTiming(15)) is phase(4 * age, LeaseTiming(60)) is expected
    assert phase(age, LeaseTiming(15), has_resumed=True) is Phase.HOLDING


@pytest.mark.parametrize(
    ("lock", "silence", "session_age", "expected"),
    [
        (LockState.RELEASED, 0, 0, Verdict.EXITED),
        (LockState.HELD, 3600, math.inf, Verdict.ALIVE),
        (LockState.UNKNOWN, 14.9, math.inf, Verdict.ALIVE),
        (LockState.UNKNOWN, 15, math.inf, Verdict.EXPIRED),
        (LockState.UNKNOWN, 15, 59.9, Verdict.ALIVE),
        (LockState.UNKNOWN, 15, 60, Verdict.EXPIRED),
    ],
)
def test_verdict(lock: LockState, silence: float, session_age: float, expected: Verdict) -> None:
    assert verdict(lock, silence=silence, lease=15, session_age=session_age) is expected


@given(lease=st.floats(MIN_LEASE, MAX_LEASE))
def test_holder_has_surrendered_before_its_lease_can_expire(lease: float) -> None:
    timing = LeaseTiming(lease)
    ages = (lease * percent / 100 for percent in range(200))
    # In the worst case, the observer saw the heartbeat immediately, and the holder's last check is one interval old.
    expiry = next(age for age in ages if verdict(LockState.UNKNOWN, silence=age, lease=lease) is Verdict.EXPIRED)
    assert phase(expiry - timing.check_interval, timing) is Phase.SURRENDERED


@given(lease=st.floats(MIN_LEASE, MAX_LEASE))
def test_two_failed_heartbeats_do_not_stop_claims(lease: float) -> None:
    timing = LeaseTiming(lease)
    assert phase(timing.heartbeat_interval + 2 * timing.retry_delay, timing) is Phase.CLAIMING
