"""Exhaustive tests for the transition table and the settlement decision."""

from __future__ import annotations

import runpy
from itertools import product

import pytest

from actorjobs._model.lifecycle import (
    REOPENABLE,
    TABLE,
    TERMINAL,
    UNFINISHED,
    WAITING,
    AttemptCounters,
    AttemptResult,
    Decision,
    Suspension,
    advance,
    decide,
    is_result_rejected,
)
from actorjobs._model.poison import POISON_THRESHOLD
from actorjobs._model.run import ErrorInfo, Outcome, RunState, Transition
from actorjobs.errors import RunStateConflict
from tests.support import ROOT

DOCS = ROOT / "docs"


def test_the_diagram_is_not_stale() -> None:
    generate = runpy.run_path(str(DOCS / "generate.py"))
    assert generate["PAGE"].read_text(encoding="utf-8") == generate["lifecycle"](), "run `nox -s docs`"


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
    reopenings = set(product(REOPENABLE, (Transition.REOPEN, Transition.RESTORE)))
    assert out_of_terminal == {*reopenings, (RunState.DEAD_LETTERED, Transition.CANCEL)}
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


def test_waiting_and_running_runs_are_unfinished() -> None:
    assert sorted(UNFINISHED) == ["queued", "retrying", "running", "scheduled"]


@pytest.mark.parametrize(
    ("state", "transition", "message"),
    [
        (RunState.QUEUED, Transition.SUCCEED, "running, but it is queued."),
        (RunState.RUNNING, Transition.REOPEN, "canceled, dead-lettered or expired, but it is running."),
        (
            RunState.SCHEDULED,
            Transition.REOPEN,
            "canceled, dead-lettered or expired, but it is scheduled. To start it earlier, reschedule it.",
        ),
    ],
)
def test_conflict_lists_the_states_that_allow_the_transition(
    state: RunState, transition: Transition, message: str
) -> None:
    with pytest.raises(RunStateConflict) as raised:
        advance(state, transition)
    assert str(raised.value) == f"Expected the run to be {message}"


def test_each_outcome_has_its_transition_and_no_reason() -> None:
    expected = {
        Outcome.SUCCEEDED: Transition.SUCCEED,
        Outcome.FAILED: Transition.RETRY,
        Outcome.TIMED_OUT: Transition.RETRY,
        Outcome.CANCELED: Transition.CANCEL,
        Outcome.INTERRUPTED: Transition.RELEASE,
        Outcome.LOST: Transition.RESCUE,
        Outcome.SNOOZED: Transition.SNOOZE,
        Outcome.SUSPENDED: Transition.SNOOZE,
    }
    for outcome, transition in expected.items():
        decision = decide(AttemptCounters(max_attempts=2), AttemptResult(outcome=outcome))
        assert (decision.transition, decision.reason, decision.delay) == (transition, None, 0)


def test_default_counters_allow_a_single_attempt() -> None:
    assert decide(AttemptCounters(), AttemptResult(outcome=Outcome.TIMED_OUT)) == Decision(
        transition=Transition.DEAD_LETTER,
        state=RunState.DEAD_LETTERED,
        delay=0,
        failures=1,
        lost_attempts=0,
        reason="exhausted",
    )


def test_uncounted_failure_is_retried_even_without_attempts_left() -> None:
    result = AttemptResult(outcome=Outcome.FAILED, counts=False, delay=7)
    decision = decide(AttemptCounters(failures=3, max_attempts=3), result)
    assert (decision.state, decision.failures, decision.delay) == (RunState.RETRYING, 3, 7)


@pytest.mark.parametrize(("is_exhausted", "reason"), [(False, "permanent"), (True, "exhausted")])
def test_permanent_failure_dead_letters_even_if_it_does_not_count(is_exhausted: bool, reason: str) -> None:
    result = AttemptResult(outcome=Outcome.FAILED, counts=False, permanent=True, is_exhausted=is_exhausted)
    decision = decide(AttemptCounters(max_attempts=3), result)
    assert (decision.state, decision.failures, decision.reason) == (RunState.DEAD_LETTERED, 0, reason)


@pytest.mark.parametrize(("before", "after"), [(0, 1), (1, 1), (3, 3)])
def test_suspect_of_a_shared_failure_has_at_least_one_lost_attempt(before: int, after: int) -> None:
    result = AttemptResult(outcome=Outcome.FAILED, counts=False, is_suspect=True)
    assert decide(AttemptCounters(lost_attempts=before), result).lost_attempts == after


def test_suspect_that_is_lost_is_charged_only_once() -> None:
    assert decide(AttemptCounters(), AttemptResult(outcome=Outcome.LOST, is_suspect=True)).lost_attempts == 1


def test_success_with_an_error_means_that_the_result_was_rejected() -> None:
    error = ErrorInfo(name="ResultInvalid", message="The result is too large.")
    decision = decide(AttemptCounters(), AttemptResult(outcome=Outcome.SUCCEEDED, error=error))
    assert (decision.state, decision.reason) == (RunState.SUCCEEDED, "result rejected")


def test_only_a_succeeded_run_can_have_a_rejected_result() -> None:
    assert is_result_rejected("succeeded", "result rejected")
    assert not is_result_rejected("succeeded", None)
    assert not is_result_rejected("canceled", "result rejected")


def test_suspension_has_no_waits_progress_or_new_payload_by_default() -> None:
    assert Suspension() == Suspension(awaits=(), knows_cancel=False, has_progressed=False, payload=None, version=1)
