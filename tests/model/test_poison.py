"""The rules for lost attempts."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from actorjobs._model.lifecycle import AttemptCounters, AttemptResult, Decision, decide
from actorjobs._model.poison import (
    CONFIRMED_POISON,
    LIFETIME_LOSS_CAP,
    POISON_CANDIDATE_THRESHOLD,
    POISON_THRESHOLD,
    delay_after_loss,
    is_charged,
    is_new_checkpoint,
    is_reset_by_progress,
)
from actorjobs._model.run import Outcome
from actorjobs._worker.maintenance.rescue import rescue_settlements
from tests.store.conformance.support import row_to_claim, worker

PROGRESS = None
MAX_LOSSES = LIFETIME_LOSS_CAP - 1 + POISON_THRESHOLD
OTHER_RESULTS = [
    AttemptResult(outcome=outcome, counts=False)
    for outcome in (Outcome.FAILED, Outcome.SNOOZED, Outcome.SUSPENDED, Outcome.INTERRUPTED, Outcome.LOST)
]
Events = list[AttemptResult | None]
events = st.sampled_from([*OTHER_RESULTS, AttemptResult(outcome=Outcome.INTERRUPTED, is_suspect=True)]) | st.none()
histories = st.lists(st.lists(events, max_size=2), min_size=MAX_LOSSES, max_size=MAX_LOSSES)


@dataclass
class Suspect:
    losses: int = 0
    forgiven: int = 0

    def crash_after(self, events: Events) -> Decision:
        for event in events:
            if event is not PROGRESS:
                self.settle(event)
            elif is_reset_by_progress(self.losses, self.forgiven):
                self.forgiven += self.losses
                self.losses = 0
        return self.settle(AttemptResult(outcome=Outcome.LOST))

    def settle(self, result: AttemptResult) -> Decision:
        decision = decide(AttemptCounters(lost_attempts=self.losses), result)
        self.losses = decision.lost_attempts
        return decision


@given(st.integers(0, POISON_THRESHOLD - 2), st.integers(0, LIFETIME_LOSS_CAP), histories)
@example(0, 0, [[PROGRESS]] * MAX_LOSSES)
@example(0, LIFETIME_LOSS_CAP - 1, [[PROGRESS]] * MAX_LOSSES)
def test_every_crash_loop_ends_but_not_within_an_hour(losses: int, forgiven: int, history: list[Events]) -> None:
    suspect = Suspect(losses, forgiven)
    decisions = [suspect.crash_after(events) for events in history]
    reasons = [decision.reason for decision in decisions]
    assert "poison" in reasons
    assert sum(decision.delay for decision in decisions[: reasons.index("poison")]) >= 3600


@pytest.mark.parametrize(
    ("losses", "started_attempt", "fields", "expected"),
    [
        (0, 0, {}, 1),
        (1, 7, {}, 2),
        (1, 0, {}, 1),
        (4, 6, {}, 4),
        (2, 7, {"is_draining": True}, 2),
        (2, 7, {"blocking_run_id": "other"}, 2),
        (2, 7, {"blocking_run_id": "run", "is_draining": True}, 3),
    ],
)
def test_loss_is_charged_only_with_evidence(
    losses: int, started_attempt: int, fields: dict[str, object], expected: int
) -> None:
    claim = row_to_claim("run", owner="dead", attempt=7, lost_attempts=losses, started_attempt=started_attempt)
    [settlement] = rescue_settlements([claim], [worker("dead", **fields)])
    assert settlement.decision.lost_attempts == expected


@pytest.mark.parametrize(("text", "is_new"), [(None, False), ('{"b":2,"a":1}', False), ('{"a":1,"b":3}', True)])
def test_only_a_changed_checkpoint_is_new(text: str | None, is_new: bool) -> None:
    assert is_new_checkpoint(text, '{"a":1,"b":2}') is is_new


def test_first_checkpoint_is_new_unless_it_is_empty() -> None:
    assert is_new_checkpoint('{"a":1}', None)
    assert not is_new_checkpoint("{}", None)


def test_stored_loss_thresholds() -> None:
    """Workers of different releases, and a partial index, must agree on these values."""
    assert (POISON_CANDIDATE_THRESHOLD, POISON_THRESHOLD, CONFIRMED_POISON) == (2, 5, 6)


def test_delay_grows_with_each_loss_until_the_run_is_dead_lettered() -> None:
    assert [delay_after_loss(losses) for losses in range(7)] == [0, 0, 2, 300, 3600, None, None]


def test_first_loss_is_not_charged_if_there_is_another_explanation() -> None:
    assert not is_charged("run", 0, started=False, blocking_run_id=None, draining=True)
    assert not is_charged("run", 0, started=False, blocking_run_id="other", draining=False)


def test_run_that_blocked_its_worker_is_charged_without_a_recorded_start() -> None:
    assert is_charged("run", 3, started=False, blocking_run_id="run", draining=False)


def test_progress_resets_losses_until_the_run_has_had_twenty() -> None:
    assert not is_reset_by_progress(0, forgiven=0)
    assert is_reset_by_progress(1, forgiven=0)
    assert is_reset_by_progress(3, forgiven=16)
    assert not is_reset_by_progress(3, forgiven=17)
