"""Tests for the explanations of durable runs."""

from __future__ import annotations

import random
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._admin.diagnostics.durable import index_followers
from actorjobs._admin.diagnostics.explain import RunSnapshot, explain
from actorjobs._model.durable import StepKind, StepRecord, StepState, is_followed
from actorjobs._model.run import ErrorInfo, Run, RunState
from tests.admin.diagnostics.test_explain import NOW, worker
from tests.admin.diagnostics.test_explain import run as run
from tests.conftest import MakeRuntime
from tests.support.waiting import becomes

LATER = NOW + timedelta(hours=1)
CHARGE = StepRecord(name="charge", kind=StepKind.STEP, state=StepState.DONE)
SLEEP = StepRecord(name="sleep(pause)", kind=StepKind.SLEEP, state=StepState.PENDING, due_at=LATER)
WAIT = StepRecord(name="wait_for(paid)", kind=StepKind.WAIT, state=StepState.PENDING, awaited_messages=("paid",))
BACKOFF = replace(
    CHARGE, state=StepState.PENDING, failures=2, error=ErrorInfo(name="OSError", message="down"), due_at=LATER
)


def explain_journal(run: Run, *entries: StepRecord, **changes: Any) -> tuple[str, str]:
    journal = [replace(entry, seq=seq) for seq, entry in enumerate(entries, start=1)]
    changes = {"state": RunState.SCHEDULED, "attempt": 1, "available_at": LATER} | changes
    explanation = explain(replace(run, **changes), RunSnapshot(now=NOW, workers=[worker()], journals={run.id: journal}))
    return explanation.status, "\n".join(explanation.reasons)


def test_lists_every_source_of_a_wait(run: Run) -> None:
    status, reasons = explain_journal(run, replace(WAIT, awaited_messages=("paid", "void"), awaited_runs=("r1",)))
    assert status == "awaiting message"
    assert "for the message 'paid' or the message 'void' or run r1 to finish." in reasons


@pytest.mark.slow
def test_bounds_the_number_of_branches(run: Run) -> None:
    _, reasons = explain_journal(run, *(replace(SLEEP, branch=f"1.{index}/") for index in range(5000)))
    assert reasons.count("It is sleeping") == 10
    assert "4990 more operations" in reasons.replace(",", "")


def test_reports_a_backoff_and_the_waits_of_other_branches(run: Run) -> None:
    entries = replace(WAIT, branch="1.0/"), replace(BACKOFF, branch="1.1/")
    status, reasons = explain_journal(run, *entries, state=RunState.RETRYING)
    assert status == "not due"
    assert "Step 'charge' has failed 2 times and is backing off until 2026-05-01 13:00:00 UTC." in reasons
    assert "Its last try raised OSError: down" in reasons
    assert "the message 'paid'" in reasons


def test_ignores_a_wait_that_a_release_has_removed(run: Run) -> None:
    status, reasons = explain_journal(run, WAIT, CHARGE, SLEEP)
    assert (status, "paid" in reasons) == ("sleeping", False)
    assert "paid" not in explain_journal(run, WAIT, CHARGE, state=RunState.RETRYING)[1]


def test_reports_a_wait_before_which_a_release_has_added_a_step(run: Run) -> None:
    assert explain_journal(run, WAIT, CHARGE)[0] == "awaiting message"


def test_distinguishes_canceling_from_compensating(run: Run) -> None:
    status, reasons = explain_journal(run, WAIT, state=RunState.QUEUED, available_at=NOW, cancel_requested_at=NOW)
    assert (status, "It will resume so that its handler can compensate." in reasons) == ("canceling", True)
    status, reasons = explain_journal(run, replace(WAIT, state=StepState.CANCELED), SLEEP, cancel_requested_at=NOW)
    assert (status, "is compensating" in reasons, "It is sleeping" in reasons) == ("canceling", True, True)


def test_dead_letter_of_a_step_has_no_tries_left(run: Run) -> None:
    failed = replace(CHARGE, name="book hotel", state=StepState.FAILED)
    dead = {
        "state": RunState.DEAD_LETTERED,
        "reason": "exhausted",
        "errors": (ErrorInfo(name="StepFailed", message=""),),
    }
    assert "a step has no tries left" in explain_journal(run, failed, **dead)[1]


def test_index_agrees_with_is_followed() -> None:
    rng = random.Random(7)
    for _ in range(300):
        paths = ["".join(rng.choices(["1.0/", "1.1/", "2.0/"], k=rng.randrange(3))) for _ in range(5)]
        journal = [replace(CHARGE, seq=seq, branch=path) for seq, path in enumerate(paths, start=1)]
        assert list(map(index_followers(journal), journal)) == [is_followed(entry, journal) for entry in journal]


@pytest.mark.slow
async def test_suggested_replay_starts_a_compensated_run_over(make_runtime: MakeRuntime) -> None:
    @aj.job("test:book")
    async def book(ctx: aj.DurableContext) -> list[int]:
        try:
            return list(await ctx.gather(ctx.wait_for("hotel", int), ctx.wait_for("flight", int)))
        except aj.RunCanceled:
            await ctx.compensate("refund", lambda: None)
            raise

    async with make_runtime(book) as runtime:
        runs = runtime.runs
        handle = await book.dispatch()

        async def is_suspended(attempt: int) -> bool:
            current = await handle.run()
            return (current.state, current.attempt) == ("scheduled", attempt)

        await becomes(lambda: is_suspended(1))
        await runs.send(handle.id, "hotel", "full")
        await becomes(lambda: is_suspended(2))
        assert "The message 'hotel' was rejected: " in " ".join((await runs.explain(handle.id)).reasons)
        await runs.cancel(handle.id)
        await runs.wait(handle.id, 60)
        advice = (await runs.explain(handle.id)).reasons[-1]
        assert "`runs replay` starts over" in advice
        handle = await runs.replay(handle.id)
        await runs.send(handle.id, "hotel", 1)
        await runs.send(handle.id, "flight", 2)
        assert await handle.result(timeout=60) == [1, 2]


@pytest.mark.slow
async def test_waiting_runs_can_be_selected_by_whether_they_have_a_journal(every_url: str) -> None:
    @aj.job("test:approve")
    async def approve(ctx: aj.DurableContext) -> None:
        await ctx.wait_for("approval", bool)

    async with aj.Runtime(store=every_url, jobs=[approve]) as runtime:
        runs = runtime.runs
        started = await approve.dispatch()
        await approve.options(delay=3600).dispatch()

        async def is_awaiting() -> bool:
            return (await runs.explain(started.id)).status == "awaiting message"

        await becomes(is_awaiting)
        assert [run.id for run in await runs.list(has_journal=True)] == [started.id]
        assert (await runs.delete_many(state="scheduled", has_journal=False)).done == 1
        assert [run.id for run in await runs.list()] == [started.id]
