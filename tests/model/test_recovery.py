"""The rules for what a retry repeats, and for how a durable run may be recovered."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from actorjobs._model.durable import Entry, Role, StepKind
from actorjobs._model.recovery import Recovery, decide_recovery, find_endings, select_repeatable, with_failures

LEFT = "0.0/"
MIDDLE = "0.1/"
RIGHT = "0.2/"


def step(name: str, state: str = "done", *, branch: str = "", role: Role | None = None) -> Entry:
    return Entry(name, StepKind.STEP, state, branch=branch, role=role)


def compensation(name: str, state: str = "done", *, branch: str = "", role: Role | None = None) -> Entry:
    return Entry(name, StepKind.COMPENSATION, state, branch=branch, role=role)


def journal(*entries: Entry) -> list[Entry]:
    return [entry._replace(seq=seq) for seq, entry in enumerate(entries, 1)]


def names(entries: Iterable[Entry]) -> list[str]:
    return [entry.name for entry in entries]


def endings(*entries: Entry) -> list[str]:
    return names(find_endings(journal(*entries)))


def without_advice(recovery: Recovery) -> Recovery:
    return recovery._replace(advice="")


COMPENSATED = journal(step("charge"), step("ship", "failed", role=Role.RAISED), compensation("refund"))
COMPENSATING = journal(step("charge"), step("ship", "failed"), compensation("refund", "failed"))
CONTINUED = journal(step("charge"), compensation("refund"), step("notify", "failed"))
REJECTED = journal(step("plan", role=Role.REJECTED), step("ask agent", role=Role.REJECTED), step("log"))


def test_retry_from_a_step_is_restricted_separately_from_a_plain_retry() -> None:
    assert Recovery().allows_retry()
    assert not Recovery(can_retry=False).allows_retry()
    assert Recovery(can_retry=False).allows_retry("charge")
    assert Recovery(from_steps=frozenset()).allows_retry()
    assert not Recovery(from_steps=frozenset()).allows_retry("charge")
    assert Recovery(from_steps=frozenset({"refund"})).allows_retry("refund")
    assert not Recovery(from_steps=frozenset({"refund"})).allows_retry("charge")


# --- endings ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("state", ["failed", "canceled"])
def test_unsuccessful_entry_ended_the_run_unless_the_handler_continued(state: str) -> None:
    assert endings(step("charge"), step("ship", state)) == ["ship"]
    assert endings(step("charge"), step("ship", state), step("notify")) == []


def test_pending_entry_did_not_end_the_run() -> None:
    assert endings(step("ship", "pending")) == []
    assert endings(step("ship", "pending", role=Role.RAISED)) == []


def test_role_takes_precedence_over_the_state_and_position_of_an_entry() -> None:
    assert endings(step("ship", "failed", role=Role.RAISED), step("notify")) == ["ship"]
    assert endings(step("timed out", role=Role.RAISED)) == ["timed out"]
    assert endings(step("notify", "failed", role=Role.AFTER_FAILURE)) == []


@pytest.mark.parametrize("state", ["failed", "canceled"])
def test_each_concurrent_branch_has_its_own_ending(state: str) -> None:
    entries = [step("left", state, branch=LEFT), step("middle", state, branch=MIDDLE), step("right", branch=RIGHT)]
    assert endings(*entries) == ["left", "middle"]
    assert endings(step("before"), *entries, step("after")) == []


def test_siblings_stay_canceled_while_a_branch_responds_to_the_cancellation() -> None:
    response = [step("wait", "canceled", branch=RIGHT), step("clean up", branch=RIGHT)]
    assert endings(step("left", "canceled", branch=LEFT), *response) == []
    assert endings(step("left", "failed", branch=LEFT), *response) == ["left"]


def test_cancellation_before_a_fork_does_not_keep_its_branches_canceled() -> None:
    assert endings(step("wait", "canceled"), step("left", "canceled", branch=LEFT)) == ["left"]


def test_cancellation_that_alone_ended_the_handler_is_an_ending_despite_a_response() -> None:
    response = [step("wait", "canceled", branch=RIGHT), step("clean up", branch=RIGHT)]
    canceled = step("left", "canceled", branch=LEFT, role=Role.RAISED)
    failed = step("middle", "failed", branch=MIDDLE, role=Role.RAISED)
    assert endings(canceled, *response) == ["left"]
    assert endings(canceled, failed, *response) == ["middle"]


def test_retry_repeats_only_unfinished_compensations_the_last_one_and_what_follows() -> None:
    entries = journal(
        step("before", "failed"),
        compensation("finished"),
        step("between", "failed"),
        compensation("unfinished", "failed"),
        compensation("last", branch=LEFT),
        step("concurrent", "failed", branch=RIGHT),
        step("after", "failed"),
    )
    compensations = [entry for entry in entries if entry.is_compensation]
    assert names(select_repeatable(entries, compensations)) == ["unfinished", "last", "after"]
    assert select_repeatable(entries, []) == entries


# --- decisions from the journal --------------------------------------------------------------------------------------


def test_ordinary_failure_has_no_restrictions() -> None:
    recovery = decide_recovery(journal(step("charge"), step("ship", "failed", role=Role.RAISED)))
    assert recovery == Recovery("", can_retry=True, can_replay=True, starts_over=False, from_steps=None)


def test_rejected_result_requires_a_retry_from_its_step() -> None:
    recovery = decide_recovery(REJECTED)
    assert without_advice(recovery) == Recovery(can_retry=False)
    assert "`runs retry --from-step 'ask agent'`" in recovery.advice


@pytest.mark.parametrize("state", ["failed", "canceled", "pending"])
def test_unfinished_compensation_may_be_retried_but_not_replayed(state: str) -> None:
    recovery = decide_recovery(journal(step("charge"), compensation("release"), compensation("refund", state)))
    assert without_advice(recovery) == Recovery(can_replay=False, from_steps=frozenset({"refund"}))
    assert "unfinished at step 'refund'" in recovery.advice


@pytest.mark.parametrize(
    "entries",
    [
        pytest.param(COMPENSATED, id="earlier failure"),
        pytest.param(journal(step("charge"), compensation("release"), compensation("refund")), id="no failure"),
        pytest.param(journal(compensation("refund", branch=LEFT), step("ship", "failed", branch=RIGHT)), id="sibling"),
    ],
)
def test_run_that_ended_with_a_compensation_must_start_over(entries: list[Entry]) -> None:
    recovery = decide_recovery(entries)
    assert without_advice(recovery) == Recovery(can_retry=False, starts_over=True, from_steps=frozenset({"refund"}))
    assert "compensated in step 'refund', so it cannot repeat" in recovery.advice
    assert "`runs replay` starts over" in recovery.advice


@pytest.mark.parametrize("state", ["failed", "done", "pending"])
def test_run_that_continued_after_a_compensation_may_be_retried(state: str) -> None:
    recovery = decide_recovery(journal(step("charge"), compensation("refund"), step("notify", state)))
    assert without_advice(recovery) == Recovery(starts_over=True, from_steps=frozenset({"refund", "notify"}))
    assert "compensated in step 'refund'. `runs retry` continues" in recovery.advice


@pytest.mark.parametrize(
    "entries",
    [
        pytest.param(
            journal(step("ship", "failed", role=Role.RAISED), compensation("refund"), step("notify")), id="raised"
        ),
        pytest.param(journal(compensation("refund"), step("notify", role=Role.REJECTED)), id="rejected"),
    ],
)
def test_run_that_continued_may_not_be_retried_if_it_would_fail_again(entries: list[Entry]) -> None:
    expected = Recovery(can_retry=False, starts_over=True, from_steps=frozenset({"refund", "notify"}))
    assert without_advice(decide_recovery(entries)) == expected


@pytest.mark.parametrize(("state", "role"), [("failed", None), ("pending", Role.REJECTED)])
def test_caught_or_bypassed_compensation_requires_a_retry_from_its_step(state: str, role: Role | None) -> None:
    entries = journal(
        step("charge"),
        compensation("refund", state, role=role),
        compensation("release", state, role=role),
        compensation("notify"),
    )
    recovery = decide_recovery(entries)
    from_steps = frozenset({"refund", "release", "notify"})
    assert without_advice(recovery) == Recovery(can_retry=False, starts_over=True, from_steps=from_steps)
    assert "incomplete at step 'refund'" in recovery.advice


# --- related runs ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("relation", ["failed_run", "failed_compensation", "descendant", "ancestor"])
def test_no_related_run_keeps_a_compensation_from_finishing(relation: str) -> None:
    assert decide_recovery(COMPENSATING, **{relation: "other"}) == decide_recovery(COMPENSATING)


def test_failed_run_of_a_compensation_prevents_only_a_replay() -> None:
    recovery = decide_recovery(CONTINUED, failed_compensation="undo", ancestor="parent")
    expected = Recovery(can_replay=False, starts_over=True, from_steps=frozenset({"refund", "notify"}))
    assert without_advice(recovery) == expected._replace(failed_run="undo")
    assert "run undo has not succeeded" in recovery.advice


def test_compensated_ancestor_prevents_every_recovery() -> None:
    recovery = decide_recovery(journal(step("ship", "failed")), ancestor="parent", descendant="child")
    assert without_advice(recovery) == Recovery(can_retry=False, can_replay=False, from_steps=frozenset())
    assert recovery.advice.startswith("Its ancestor, run parent, has compensated")


def test_compensated_ancestor_still_allows_a_retry_from_the_last_compensation() -> None:
    entries = journal(compensation("release"), compensation("refund"), step("notify", "failed"))
    recovery = decide_recovery(entries, ancestor="parent")
    assert without_advice(recovery) == Recovery(can_retry=False, can_replay=False, from_steps=frozenset({"refund"}))


def test_compensated_descendant_prevents_a_replay_with_the_same_keys() -> None:
    recovery = decide_recovery([], descendant="child")
    assert without_advice(recovery) == Recovery(can_replay=False)
    assert recovery.advice.startswith("Its descendant, run child, has compensated")
    assert recovery.advice.endswith("Use `runs retry`.")


def test_compensated_descendant_adds_to_an_existing_restriction() -> None:
    recovery = decide_recovery(REJECTED, descendant="child")
    assert without_advice(recovery) == Recovery(can_retry=False, can_replay=False)
    assert recovery.advice.endswith(decide_recovery(REJECTED).advice)


def test_compensated_descendant_allows_a_replay_that_starts_over() -> None:
    assert decide_recovery(COMPENSATED, descendant="child") == decide_recovery(COMPENSATED)


def test_failed_awaited_run_prevents_a_plain_retry() -> None:
    recovery = decide_recovery([], failed_run="child")
    assert without_advice(recovery) == Recovery(can_retry=False, failed_run="child")
    assert "repeat the failure of run child" in recovery.advice
    assert not decide_recovery([], failed_run="child", descendant="other").can_retry


def test_deleted_awaited_run_requires_a_retry_from_its_dispatch() -> None:
    recovery = decide_recovery([], has_deleted_cause=True)
    assert without_advice(recovery) == Recovery(can_retry=False)
    assert "from the step that dispatched that run" in recovery.advice


def test_failed_awaited_run_keeps_the_advice_of_a_run_that_cannot_be_retried() -> None:
    assert decide_recovery(COMPENSATED, failed_run="child") == decide_recovery(COMPENSATED)


def test_failed_awaited_run_suggests_a_replay_only_if_the_run_may_start_over() -> None:
    advice = decide_recovery(CONTINUED, failed_run="child").advice
    assert advice.startswith("A retry would only repeat")
    assert "runs replay" in advice
    assert "runs replay" not in decide_recovery([], failed_run="child").advice
    assert "runs replay" not in decide_recovery(CONTINUED, failed_run="child", failed_compensation="undo").advice


# --- details ---------------------------------------------------------------------------------------------------------


def test_plain_steps_after_the_earliest_failure_are_listed() -> None:
    entries = journal(
        step("before"),
        step("first failure", "failed"),
        step("between"),
        Entry("sleep", StepKind.SLEEP, "done"),
        Entry("wait", StepKind.WAIT, "done"),
        compensation("refund"),
        Entry("dispatch", StepKind.DISPATCH, "done"),
        step("second failure", "failed"),
    )
    assert with_failures(Recovery(), entries).after_failure == ("between", "dispatch", "second failure")


def test_step_is_after_a_failure_only_if_it_is_not_concurrent_with_it() -> None:
    entries = journal(
        step("left failure", "failed", branch=LEFT),
        step("right failure", "failed", branch=RIGHT),
        step("left", branch=LEFT),
        step("middle", branch=MIDDLE),
        step("right", branch=RIGHT),
    )
    assert with_failures(Recovery(), entries).after_failure == ("left", "right")


def test_step_is_after_a_failure_by_its_role_but_not_after_a_cancellation() -> None:
    entries = journal(step("wait", "canceled"), step("clean up"), step("notify", role=Role.AFTER_FAILURE))
    assert with_failures(Recovery("advice"), entries) == Recovery("advice", after_failure=("notify",))


def test_caught_failures_are_listed_if_a_retry_may_start_from_them() -> None:
    entries = journal(
        step("first", "failed"),
        step("second", "failed"),
        step("raised", "failed", role=Role.RAISED),
        step("last", "failed"),
    )
    assert with_failures(Recovery(), entries).caught == ("first", "second")
    assert with_failures(Recovery(from_steps=frozenset({"second"})), entries).caught == ("second",)
