"""The rules for lost attempts."""

from __future__ import annotations

from dataclasses import dataclass

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from actorjobs._model.lifecycle import AttemptCounters, AttemptResult, Decision, decide
from actorjobs._model.poison import LIFETIME_LOSS_CAP, POISON_THRESHOLD, is_new_checkpoint, is_reset_by_progress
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
