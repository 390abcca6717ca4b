"""The time limits and the progress that a worker tracks for a durable attempt."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from actorjobs._jobs.durable.backend import Expiry
from actorjobs._jobs.durable.branches import STAY_SECONDS
from actorjobs._model.durable import Entry, Snapshot, Wait, WaitResult
from actorjobs._model.run import CancelReason
from actorjobs._support.clock import VirtualClock
from actorjobs._worker.durable import StoredJournal

DONE = Entry("a", "step", "done")
RUNNING = Entry("a", "step", checkpoint='{"n":1}')


def build_backend(clock: VirtualClock, *entries: Entry, lost_attempts: int = 0) -> tuple[Any, Mock]:
    attempt = Mock(advanced=set(), **{"claim.lost_attempts": lost_attempts, "ctx.cancel_reason": None})
    attempt.slot.needs_restart = attempt.call.is_done = attempt.call.debugger.has_paused = False
    attempt.call.start_timer = clock.call_later
    writer = AsyncMock(resolver=Mock(), **{"loads.put.return_value": Snapshot(list(entries), {})})
    writer.reloads.put.side_effect = lambda item: item[1]
    writer.waits.put.side_effect = lambda item: WaitResult(item[1].entry)
    backend = StoredJournal(attempt, Mock(clock=clock, guard=Mock(is_enabled=False)), writer)
    backend.journal = Mock(**{"options.timeout": 10, "gate.is_interrupted": False})
    return backend, Mock(attempt=attempt, writer=writer)


async def test_timeout_of_the_job_starts_over_after_each_step(clock: VirtualClock) -> None:
    backend, worker = build_backend(clock)
    await clock.advance(100)
    backend.start()
    await backend.save(RUNNING)
    unwatch = backend.watch(51, Mock())
    await clock.advance(50)
    unwatch()
    await clock.advance(10 + 2 * STAY_SECONDS - 0.1)
    assert not worker.attempt.call.time_out.called
    assert not backend.journal.gate.end.called
    await clock.advance(0.2)
    worker.attempt.call.time_out.assert_called_once_with(10)


async def test_expired_try_keeps_its_checkpoint_and_cannot_record_an_outcome(clock: VirtualClock) -> None:
    backend, worker = build_backend(clock)
    expiry = Expiry(Entry("a", "step", failures=1), Mock())
    backend.watch(5, lambda: expiry)
    await backend.save(RUNNING)
    await clock.advance(5)
    assert await backend.save(DONE) is False
    worker.writer.saves.put.assert_awaited_with((worker.attempt.claim.fence, RUNNING._replace(failures=1)))
    backend.journal.gate.end.assert_called_once_with(expiry.result, CancelReason.TIMEOUT)
    assert worker.attempt.slot.needs_restart


@pytest.mark.parametrize(
    ("before", "entry", "source", "is_new"),
    [
        ([], DONE, "completed", True),
        ([RUNNING], DONE, "completed", True),
        ([DONE], DONE, "completed", False),
        ([], RUNNING, "step a", True),
        ([RUNNING], RUNNING, "step a", False),
    ],
)
async def test_progress_after_a_loss_is_measured_against_the_loaded_journal(
    clock: VirtualClock, monkeypatch: pytest.MonkeyPatch, before: list[Entry], entry: Entry, source: str, is_new: bool
) -> None:
    monkeypatch.setattr("actorjobs._worker.durable.record_progress", record := AsyncMock())
    for lost_attempts in (0, 1):
        backend, _ = build_backend(clock, *before, lost_attempts=lost_attempts)
        await backend.load()
        await backend.save(entry)
        await backend.reload(entry)
        await backend.wait(Wait(entry, (), (), is_new=True, is_due=False, is_cancelable=True))
    assert [(call.args[2], call.kwargs["is_new"]) for call in record.await_args_list] == [(source, is_new)] * 3


async def test_nothing_times_out_in_a_debugger_or_after_the_gate_has_closed(clock: VirtualClock) -> None:
    backend, worker = build_backend(clock)
    worker.attempt.call.debugger.has_paused = backend.journal.gate.is_interrupted = True
    backend.start()
    await clock.advance(100)
    backend.watch(1, expire := Mock())
    await clock.advance(1)
    assert not worker.attempt.cancel.called
    assert not worker.attempt.call.time_out.called
    assert not expire.called


async def test_only_a_pending_wait_checks_its_runs_again(clock: VirtualClock) -> None:
    backend, worker = build_backend(clock)
    for entry, runs in ((DONE, ("finished",)), (RUNNING, ()), (RUNNING, ("running",))):
        await backend.wait(Wait(entry, (), runs, is_new=True, is_due=False, is_cancelable=True))
    worker.writer.resolver.schedule_check.assert_called_once_with(("running",))
