"""The protocol is correct in every order of events, and each of its rules is needed."""

from __future__ import annotations

import pytest

from tests.simulation.models import explore as violations
from tests.simulation.models.explore import explore
from tests.simulation.models.protocol import Flaw, World


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("world", "min_states"),
    [
        (World(faults=4), 10_000),
        (World(faults=4, loses_all_notifications=True), 3_900),
        pytest.param(World(runs=2, faults=2), 30_000, marks=pytest.mark.long),
    ],
    ids=["one run, four faults", "all notifications lost", "two runs"],
)
def test_every_run_finishes_and_none_runs_twice(world: World, min_states: int) -> None:
    report = explore(world)
    print(report)
    assert report.violation is None, str(report)
    # Fewer states would mean that some kind of step no longer occurs.
    assert report.states >= min_states


def test_polls_are_needed_only_when_notifications_get_lost() -> None:
    assert explore(World(runs=2, flaw=Flaw.NO_POLLS)).violation is None


@pytest.mark.parametrize(
    ("flaw", "expected"),
    [
        (Flaw.NO_POLLS, violations.STUCK),
        (Flaw.NO_RESCUE, violations.STUCK),
        (Flaw.CLAIM_TAKES_RUNNING_RUNS, violations.TWO_OWNERS),
        (Flaw.CLAIM_TAKES_FINISHED_RUNS, violations.STARTED_AFTER_END),
        (Flaw.CLAIM_IGNORES_DUE_TIME, violations.STARTED_EARLY),
        (Flaw.SETTLE_IS_NOT_FENCED, violations.OUTCOMES),
        (Flaw.SETTLE_IGNORES_CANCEL, violations.CANCEL_IGNORED),
    ],
)
def test_protocol_flaw_is_detected(flaw: Flaw, expected: str) -> None:
    report = explore(World(faults=2, flaw=flaw))
    print(report)
    assert report.violation == expected, str(report)
