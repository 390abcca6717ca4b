"""The order of a journal's entries, the keys of effects, and the outcomes of waits."""

from __future__ import annotations

import json
from decimal import Decimal
from enum import StrEnum
from typing import Any
from uuid import UUID

import pytest

from actorjobs._model.durable import (
    EffectKey,
    Entry,
    RunKey,
    Snapshot,
    StepKind,
    StepRecord,
    StepState,
    WaitResult,
    are_concurrent,
    branch_path,
    check_run_id,
    effect_digest,
    follows,
    is_followed,
    iter_forks,
    step_digest,
    with_outcome,
    without_forks,
)
from actorjobs._model.encoded import NULL, Encoded
from actorjobs._model.run import NIL_ID
from actorjobs.errors import InvalidOption
from tests.model.support import RUN_ID

WAIT = Entry("wait_for(child)", StepKind.WAIT, seq=3)


def entry_at(seq: int, branch: str = "") -> Entry:
    return Entry("step", StepKind.STEP, seq=seq, branch=branch)


def complete_wait(state: str, **fields: Any) -> Entry:
    defaults: dict[str, Any] = {"run_id": RUN_ID, "reason": None, "result": NULL, "cause": None}
    return with_outcome(WAIT, state=state, **defaults | fields)


def test_new_entry_is_pending_outside_any_branch() -> None:
    entry = Entry("charge", StepKind.STEP)
    assert (entry.state, entry.seq, entry.branch, entry.failures, entry.role) == ("pending", 0, "", 0, None)


def test_compensation_is_recognized_by_its_stored_kind() -> None:
    assert [kind for kind in StepKind if Entry("undo", kind.value).is_compensation] == ["compensation"]


def test_attempt_assumes_an_interruption_but_no_cancellation_by_default() -> None:
    snapshot = Snapshot([], {})
    assert snapshot.was_interrupted
    assert not snapshot.is_cancel_requested
    assert not WaitResult(WAIT).is_cancel_requested


def test_tries_are_the_failures_plus_any_success() -> None:
    records = [StepRecord(name="charge", kind=StepKind.STEP, state=state, failures=2) for state in StepState]
    assert {record.state.value: record.tries for record in records} == {
        "pending": 2,
        "done": 3,
        "failed": 2,
        "canceled": 2,
    }
    assert StepRecord(name="charge", kind=StepKind.STEP, state=StepState.DONE).tries == 1


def test_run_key_has_no_tenant_and_the_default_queue_by_default() -> None:
    key = RunKey(job="charge", key="order-1")
    assert (key.tenant, key.queue) == (None, "default")


def test_run_key_holds_plain_strings() -> None:
    class Name(StrEnum):
        JOB = "charge"
        KEY = "order-1"
        QUEUE = "billing"

    tenant: Any = 0
    key = RunKey(job=Name.JOB, key=Name.KEY, tenant=tenant, queue=Name.QUEUE)
    parts = (key.job, key.key, key.tenant, key.queue)
    assert parts == ("charge", "order-1", "0", "billing")
    assert {type(part) for part in parts} == {str}


def test_run_id_may_be_a_uuid_but_not_a_run_key() -> None:
    assert check_run_id(UUID(RUN_ID)) == RUN_ID
    with pytest.raises(InvalidOption, match=r"runs\.list\(job='charge'"):
        check_run_id(RunKey(job="charge", key="order-1"))


def test_branch_path_appends_the_fork_and_index_to_its_parent() -> None:
    assert branch_path("", 1, 2) == "1.2/"
    assert branch_path("1.2/", 3, 4) == "1.2/3.4/"


def test_path_without_forks_keeps_only_the_indexes() -> None:
    assert without_forks("1.2/3.4/") == "2/4/"
    assert without_forks("") == ""


def test_forks_are_listed_from_the_root_to_the_branch() -> None:
    assert list(iter_forks("1.2/3.4/")) == [("", "1"), ("1.2/", "3"), ("1.2/3.4/", "")]
    assert list(iter_forks("")) == [("", "")]


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ("0.0/", "0.1/", True),
        ("0.0/1.0/", "0.1/", True),
        ("0.0/1.0/", "0.0/1.1/", True),
        ("0.0/", "0.0/", False),
        ("0.0/", "", False),
        ("0.0/1.0/", "0.0/", False),
        ("0.0/", "1.0/", False),
        ("0.0/2.0/", "1.0/2.1/", False),
    ],
)
def test_only_different_branches_of_one_fork_are_concurrent(first: str, second: str, expected: bool) -> None:
    assert are_concurrent(first, second) is expected
    assert are_concurrent(second, first) is expected


def test_entry_follows_earlier_entries_that_are_not_concurrent() -> None:
    entry = entry_at(2, "0.0/")
    assert follows(entry_at(3), entry)
    assert not follows(entry_at(2), entry)
    assert not follows(entry_at(1), entry)
    assert not follows(entry_at(3, "0.1/"), entry)


def test_entry_is_followed_if_any_entry_follows_it() -> None:
    entry = entry_at(2, "0.0/")
    journal = [entry_at(1), entry, entry_at(3, "0.1/")]
    assert not is_followed(entry, journal)
    assert is_followed(entry, [*journal, entry_at(4)])


@pytest.mark.parametrize(("checkpoint", "suffix"), [("", ""), ("saved", ":saved"), ("a:b", ":a:b")])
def test_stored_forms_of_an_effect_key(checkpoint: str, suffix: str) -> None:
    key = EffectKey("run", "step", "content", "2", checkpoint)
    assert key.batch_key == f"run:step:content:2{suffix}"
    assert str(key) == f"dispatch(run:step:content:2{suffix}"
    assert EffectKey.parse(key.batch_key) == key
    assert EffectKey.parse(str(key)) == key


def test_missing_parts_of_an_effect_key_are_empty() -> None:
    assert EffectKey.parse("order-1") == EffectKey("order-1", "", "", "", "")
    assert EffectKey.parse(None) == EffectKey("", "", "", "", "")


def test_effect_key_identifies_its_step_and_its_position_in_that_step() -> None:
    key = EffectKey("run", "step", "content", "2", "saved")
    assert key.step_prefix == "dispatch(run:step:"
    assert key.position == ("2", "saved")
    assert key.without_checkpoint() == EffectKey("run", "step", "content", "2", "")


def test_effect_digest_is_stable_and_ignores_the_order_of_keys() -> None:
    assert effect_digest({"b": 2, "a": 1}) == "43258cff783fe7036d8a4303"


def test_effect_digest_uses_the_repr_of_values_that_json_lacks() -> None:
    assert effect_digest([Decimal("1.5")]) == effect_digest(["Decimal('1.5')"])


def test_step_digest_is_stable() -> None:
    assert step_digest("order-1", "charge") == "9b0733059d0d3f88e08149e1"


def test_wait_receives_the_result_of_a_succeeded_run() -> None:
    result = Encoded('{"a":1}', "details")
    assert complete_wait("succeeded", result=result) == WAIT._replace(state="done", result=result, other_run=RUN_ID)


@pytest.mark.parametrize(
    ("state", "cause", "name", "message"),
    [
        ("dead_lettered", "Declined", "RunFailed", "was dead-lettered: Declined"),
        ("canceled", None, "RunFailed", "was canceled."),
        ("succeeded", None, "ResultInvalid", "succeeded, but its result could not be stored. See its error."),
    ],
)
def test_wait_fails_if_the_run_has_no_result(state: str, cause: str | None, name: str, message: str) -> None:
    entry = complete_wait(state, cause=cause, reason="result rejected", result=Encoded("1"))
    assert (entry.state, entry.result, entry.other_run) == ("failed", None, RUN_ID)
    assert json.loads(entry.error or "") == {"name": name, "message": f"Run {RUN_ID} {message}", "state": state}


def test_wait_for_a_malformed_id_records_the_nil_id() -> None:
    assert complete_wait("deleted", run_id="order-1").other_run == NIL_ID
