"""The protocol holds whatever happens in whatever order, and each of its rules is there for a reason."""

from __future__ import annotations

import pytest

from tests.simulation import explore as broken
from tests.simulation.explore import explore
from tests.simulation.protocol import Flaw, World


@pytest.mark.parametrize(
    ("world", "at_least"),
    [
        (World(left=4), 10_000),
        (World(left=4, loses_all_notifications=True), 4_000),
        pytest.param(World(runs=2, left=2), 30_000, marks=pytest.mark.long),
    ],
    ids=["one run, four faults", "notifications are lost altogether", "two runs"],
)
def test_every_run_ends_and_none_runs_twice(world: World, at_least: int) -> None:
    findings = explore(world)
    print(findings)
    assert findings.broken is None, str(findings)
    # Fewer would mean that something no longer happens at all.
    assert findings.states >= at_least


def test_polls_are_needed_only_when_notifications_get_lost() -> None:
    assert explore(World(runs=2, flaw=Flaw.NO_POLLS)).broken is None


@pytest.mark.parametrize(
    ("flaw", "what"),
    [
        (Flaw.NO_POLLS, broken.STUCK),
        (Flaw.NO_RESCUE, broken.STUCK),
        (Flaw.CLAIM_TAKES_RUNNING_RUNS, broken.TWO_OWNERS),
        (Flaw.CLAIM_TAKES_ENDED_RUNS, broken.STARTED_AFTER_END),
        (Flaw.CLAIM_IGNORES_DUE_TIME, broken.STARTED_EARLY),
        (Flaw.SETTLE_IS_NOT_FENCED, broken.OUTCOMES),
        (Flaw.SETTLE_IGNORES_CANCEL, broken.CANCEL_IGNORED),
    ],
)
def test_a_flaw_is_found(flaw: Flaw, what: str) -> None:
    findings = explore(World(left=2, flaw=flaw))
    print(findings)
    assert findings.broken == what, str(findings)
