"""Exhaustive tests for the transition table and the settlement decision."""

from __future__ import annotations

import runpy
from itertools import product
from pathlib import Path

import pytest

from actorjobs._model.lifecycle import (
    REOPENABLE,
    TABLE,
    TERMINAL,
    WAITING,
    AttemptCounters,
    AttemptResult,
    advance,
    decide,
)
from actorjobs._model.poison import POISON_THRESHOLD
from actorjobs._model.run import Outcome, RunState, Transition
from actorjobs.errors import RunStateConflict

DOCS = Path(__file__).parents[2] / "docs"


def test_the_diagram_is_not_stale() -> None:
    generate = runpy.run_path(str(DOCS / "generate.py"))
    assert generate["PAGE"].read_text(encoding="utf-8") == generate["lifecycle"](), "run `make docs`"


@pytest.mark.parametrize(("state", "transition"), list(product(RunState, Transition)))
def test_transition_missing_from_the_table_raises(state: RunState, transition: Transition) -> None:
    if (state, transition) in TABLE:
        assert advance(state, transition) is TABLE[state, transition]
    else:
        phrase = {
            RunState.SUCCEEDED: "has succeeded",
            RunState.DEAD_LETTERED: "was dead-lettered",
            RunState.CANCELED: "was canceled",
            RunState.EXPIRED: "has expired",
        }.get(state, f"is {state}")
        with pytest.raises(RunStateConflict, match=rf"Expected the run to be .+, but it {phrase}\."):
            advance(state, transition)


def test_transition_table_invariants() -> None:
    assert WAITING | TERMINAL | {RunState.RUNNING} == set(RunState)
    assert {state for state, transition in TABLE if transition is Transition.CLAIM} == WAITING
    out_of_terminal = {(state, transition) for state, transition in TABLE if state in TERMINAL}
    assert {transition for _, transition in out_of_terminal} == {Transition.REOPEN}
    assert TERMINAL - {RunState.SUCCEEDED} == REOPENABLE
    assert all(TABLE[state, Transition.REOPEN] is RunState.QUEUED for state in REOPENABLE)


@pytest.mark.parametrize(
    ("outcome", "state", "failures", "lost_attempts"),
    [
        (Outcome.SUCCEEDED, RunState.SUCCEEDED, 1, 0),
        (Outcome.FAILED, RunState.RETRYING, 2, 3),
        (Outcome.TIMED_OUT, RunState.RETRYING, 2, 3),
        (Outcome.CANCELED, RunState.CANCELED, 1, 3),
        (Outcome.INTERRUPTED, RunState.QUEUED, 1, 3),
        (Outcome.SNOOZED, RunState.SCHEDULED, 1, 3),
        (Outcome.SUSPENDED, RunState.SCHEDULED, 1, 3),
        (Outcome.LOST, RunState.RETRYING, 1, 4),
    ],
)
def test_only_failures_use_attempts_and_only_success_resets_lost_attempts(
    outcome: Outcome, state: RunState, failures: int, lost_attempts: int
) -> None:
    decision = decide(
        AttemptCounters(failures=1, max_attempts=3, lost_attempts=3), AttemptResult(outcome=outcome, delay=7)
    )
    assert (decision.state, decision.failures, decision.lost_attempts) == (state, failures, lost_attempts)
    waits = outcome in (Outcome.FAILED, Outcome.TIMED_OUT, Outcome.SNOOZED, Outcome.SUSPENDED)
    if waits:
        assert decision.delay == 7
    else:
        assert decision.delay == (3600 if outcome is Outcome.LOST else 0)


@pytest.mark.parametrize(
    ("failures", "permanent", "reason"), [(2, False, "exhausted"), (0, True, "permanent"), (7, False, "exhausted")]
)
def test_final_failure_records_its_reason(failures: int, permanent: bool, reason: str) -> None:
    result = AttemptResult(outcome=Outcome.FAILED, delay=9, permanent=permanent)
    decision = decide(AttemptCounters(failures=failures, max_attempts=3), result)
    assert (decision.state, decision.reason, decision.delay) == (RunState.DEAD_LETTERED, reason, 0)


def test_lost_attempts_back_off_then_dead_letter_as_poison() -> None:
    decisions = [
        decide(AttemptCounters(lost_attempts=before), AttemptResult(outcome=Outcome.LOST))
        for before in range(POISON_THRESHOLD)
    ]
    assert [decision.delay for decision in decisions] == [0, 2, 300, 3600, 0]
    assert [decision.state for decision in decisions[:-1]] == [RunState.RETRYING] * 4
    assert (decisions[-1].state, decisions[-1].reason) == (RunState.DEAD_LETTERED, "poison")


def test_lost_attempt_caused_by_another_run_does_not_count() -> None:
    for lost_attempts in range(POISON_THRESHOLD + 1):
        decision = decide(
            AttemptCounters(lost_attempts=lost_attempts), AttemptResult(outcome=Outcome.LOST, counts=False)
        )
        assert (decision.state, decision.lost_attempts, decision.delay) == (RunState.RETRYING, lost_attempts, 0)


def test_running_attempt_cannot_be_settled() -> None:
    with pytest.raises(RunStateConflict):
        decide(AttemptCounters(), AttemptResult(outcome=Outcome.RUNNING))
