"""The fences, traces, and releases that are derived from claims and settlements."""

from __future__ import annotations

from typing import Any

import pytest

from actorjobs._model.claims import Claim, ClaimRequest, ClaimResult, Fence, Settlement, release_claim
from actorjobs._model.lifecycle import AttemptResult, Decision, decide
from actorjobs._model.run import Outcome, RunState, Transition
from tests.store.conformance.support import row_to_claim

DISPATCH_TRACE = "a" * 32
ROOT_TRACE = "b" * 32
NEW_TRACE = "c" * 32
SPAN_ID = "0123456789abcdef"
DISPATCH_SPAN = f"00-{DISPATCH_TRACE}-{'1' * 16}-01"
ROOT_SPAN = f"00-{ROOT_TRACE}-{'2' * 16}-01"


def span_in(trace_id: str, flags: str = "01") -> str:
    return f"00-{trace_id}-{SPAN_ID}-{flags}"


def settle(claim: Claim, outcome: Outcome = Outcome.SUCCEEDED, **fields: Any) -> Settlement:
    decision = decide(claim, AttemptResult(outcome=outcome))
    return Settlement(claim=claim, outcome=outcome, decision=decision, **fields)


def test_fence_names_the_run_attempt_owner_and_job() -> None:
    claim = row_to_claim("run", attempt=3, owner="worker", job="charge")
    for fence in (claim.fence, settle(claim).fence):
        assert (fence.run_id, fence.attempt, fence.owner, fence.job) == ("run", 3, "worker", "charge")


def test_fences_are_compared_without_their_job() -> None:
    fence = Fence(run_id="run", attempt=3, owner="worker", job="charge")
    assert fence in {Fence(run_id="run", attempt=3, owner="worker")}
    assert fence != Fence(run_id="other", attempt=3, owner="worker")
    assert fence != Fence(run_id="run", attempt=4, owner="worker")
    assert fence != Fence(run_id="run", attempt=3, owner="other")


def test_claim_has_no_partition_loss_history_or_followers_by_default() -> None:
    claim = row_to_claim("run")
    assert (claim.partition_key, claim.started_attempt, claim.forgiven_losses, claim.followers) == ("", 0, 0, ())


def test_request_asks_for_ordinary_runs_and_the_next_due_time_by_default() -> None:
    request = ClaimRequest(queue="default", jobs={}, limit=1)
    assert (request.poison_candidates, request.partitioned, request.include_next_due) == (False, False, True)


def test_result_reports_no_remaining_work_by_default() -> None:
    result = ClaimResult(claims=[])
    assert (result.next_due, result.has_poison_candidates, result.is_postponed) == (None, False, False)


def test_run_is_in_the_trace_of_its_dispatch_until_an_attempt_starts_a_trace() -> None:
    assert row_to_claim("run", traceparent=DISPATCH_SPAN).current_traceparent == DISPATCH_SPAN
    assert row_to_claim("run", traceparent=DISPATCH_SPAN, root_traceparent=ROOT_SPAN).current_traceparent == ROOT_SPAN


@pytest.mark.parametrize(
    ("root", "span", "trace_id", "new_root"),
    [
        (None, None, DISPATCH_TRACE, None),
        (None, span_in(DISPATCH_TRACE), DISPATCH_TRACE, None),
        (None, span_in(NEW_TRACE), NEW_TRACE, span_in(NEW_TRACE)),
        (ROOT_SPAN, None, ROOT_TRACE, ROOT_SPAN),
        (ROOT_SPAN, span_in(ROOT_TRACE), ROOT_TRACE, ROOT_SPAN),
        (ROOT_SPAN, span_in(NEW_TRACE), NEW_TRACE, span_in(NEW_TRACE)),
    ],
)
def test_root_span_changes_only_if_the_attempt_starts_a_trace(
    root: str | None, span: str | None, trace_id: str, new_root: str | None
) -> None:
    claim = row_to_claim("run", traceparent=DISPATCH_SPAN, root_traceparent=root)
    settlement = settle(claim, traceparent=span)
    assert (settlement.trace_id, settlement.root_traceparent) == (trace_id, new_root)


def test_only_a_sampled_span_has_its_id_recorded() -> None:
    claim = row_to_claim("run", traceparent=DISPATCH_SPAN)
    assert settle(claim).span_id is None
    for flags in ("01", "03", "0b", "ff"):
        assert settle(claim, traceparent=span_in(NEW_TRACE, flags)).span_id == SPAN_ID
    for flags in ("00", "02", "10"):
        assert settle(claim, traceparent=span_in(NEW_TRACE, flags)).span_id is None


@pytest.mark.parametrize(
    ("outcome", "seconds", "has_started", "ends_expiry"),
    [
        (Outcome.INTERRUPTED, None, False, False),
        (Outcome.INTERRUPTED, 0.0, True, True),
        (Outcome.LOST, None, True, True),
        (Outcome.SNOOZED, 1.0, True, True),
        (Outcome.SUCCEEDED, 1.0, True, False),
    ],
)
def test_expiry_ends_if_a_run_waits_again_after_its_handler_may_have_started(
    outcome: Outcome, seconds: float | None, has_started: bool, ends_expiry: bool
) -> None:
    settlement = settle(row_to_claim("run"), outcome, seconds=seconds)
    assert (settlement.has_started, settlement.ends_expiry) == (has_started, ends_expiry)


def test_release_requeues_a_run_with_its_counters_and_previous_timeout() -> None:
    claim = row_to_claim("run", failures=2, lost_attempts=1, timeout=5.0, attempt_timeout=30.0)
    decision = Decision(transition=Transition.RELEASE, state=RunState.QUEUED, delay=0.0, failures=2, lost_attempts=1)
    assert release_claim(claim) == Settlement(
        claim=claim, outcome=Outcome.INTERRUPTED, decision=decision, timeout=30.0, started_after=0.0, seconds=None
    )
