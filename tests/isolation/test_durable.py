"""The journal of a child process, connected to its worker without a process."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import orjson
import pytest

from actorjobs._isolation.durable import JournalServer, PipeJournal
from actorjobs._jobs.durable.backend import Expiry
from actorjobs._jobs.durable.values import describe_failure, encode_failure
from actorjobs._jobs.handler.context import Signal
from actorjobs._model.durable import Entry, Wait, WaitResult
from actorjobs._model.encoded import Encoded
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import CancelReason, ErrorInfo, Outcome
from actorjobs.errors import InvalidOption, ProcessDied, StoreUnavailable
from tests.jobs.durable.support import START, Attempt, at, build_done

ERROR = encode_failure(ErrorInfo(name="ProcessDied", message=""), ProcessDied, is_exhausted=True)
CRASH = Expiry(
    Entry("a", "step", failures=1, error=ERROR, due_at=at(10)), AttemptResult(outcome=Outcome.FAILED, delay=10)
)


class Pipe:
    """Both ends of a journal. Every message makes a round trip through JSON."""

    def __init__(self, worker: Attempt) -> None:
        self.server = JournalServer(worker.journal)
        self.child = PipeJournal(self, START)
        self.sent: list[asyncio.Task[Any]] = []

    def send(self, method: str, **params: Any) -> Any:
        self.sent.append(asyncio.create_task(self.request(method, **params)))

    async def request(self, method: str, **params: Any) -> Any:
        assert method == "journal"
        return orjson.loads(orjson.dumps(await self.server.handle(orjson.loads(orjson.dumps(params)))))


async def test_large_journal_is_loaded_in_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._isolation.durable.PAGE_LENGTH", 1500)
    worker = Attempt(*(build_done(str(n), n, result="1" * 1000) for n in range(5)), is_canceled=True)
    worker.load = AsyncMock(wraps=worker.load)
    pipe = Pipe(worker)
    pipe.request = AsyncMock(wraps=pipe.request)
    assert await pipe.child.load() == worker.snapshot
    assert [call.kwargs["offset"] for call in pipe.request.await_args_list] == [0, 2, 4]
    assert (worker.load.await_count, worker.journal.entries) == (1, worker.entries)


async def test_writes_reach_the_store_and_the_worker_can_redact_them() -> None:
    worker = Attempt(messages={"m": [1]})
    child = Pipe(worker).child
    step, wait = build_done("a", 1), Wait(Entry("wait", "wait"), ("m",), (), True, False, True)
    received = wait.entry._replace(state="done", source="m", result=Encoded("1"))
    assert await child.save(step)
    assert await child.wait(wait) == WaitResult(received)
    assert worker.entries == worker.journal.entries == {"a": step, "wait": received}
    assert await child.set_roles({"a": "raised"})
    assert await child.reject(wait.entry, "Wrong type.")
    assert worker.entries == {"a": step._replace(role="raised"), "wait": wait.entry}
    worker.poll, worker.wait = AsyncMock(return_value=["wait"]), AsyncMock(return_value=None)
    assert (await child.poll(), await child.wait(wait), await child.reload(step)) == (["wait"], None, step)
    with pytest.raises(InvalidOption, match="not supported in a child process"):
        await child.save_in(step, Mock())


async def test_worker_keeps_the_timers_and_the_actor() -> None:
    worker = Attempt()
    pipe = Pipe(worker)
    unwatch = pipe.child.watch(5, lambda: CRASH)
    pipe.child.watch(7, lambda: CRASH)
    pipe.child.replace_actor(force=True)
    unwatch()
    await asyncio.gather(*pipe.sent)
    assert worker.watches == [(7, CRASH._replace(entry=CRASH.entry._replace(due_at=at(17))))]
    assert worker.replacements == [True]
    assert await pipe.server.record_crash(ProcessDied("Killed.")) is None
    assert worker.watches == []


async def test_child_receives_earlier_and_later_signals() -> None:
    worker = Attempt()
    worker.start = Mock(return_value=None)
    child = Pipe(worker).child
    received = asyncio.Queue[Signal]()
    child.journal = Mock(notify=received.put_nowait)
    worker.journal.notify(Signal.CANCEL)
    child.start()
    assert await received.get() is Signal.CANCEL
    worker.journal.notify(Signal.DRAIN)
    assert await received.get() is Signal.DRAIN
    child.close()
    worker.journal.notify(Signal.MESSAGE)
    await asyncio.sleep(0)
    assert (received.empty(), worker.start.call_count) == (True, 1)


@pytest.mark.parametrize("is_async", [False, True])
def test_interruption_cancels_only_an_async_handler(is_async: bool) -> None:
    child = PipeJournal(Mock(), START)
    child.journal, child.task = Mock(is_async=is_async), Mock()
    child.interrupt(CancelReason.LOST)
    assert (child.journal.ctx.cancel_reason, child.task.cancel.called) == (CancelReason.LOST, is_async)
    assert (child.is_isolated, START <= child.now() < at(60)) == (True, True)


async def test_crash_fails_only_the_running_tries() -> None:
    worker = Attempt()
    pipe = Pipe(worker)
    ended = [build_done("done", 1), Entry("retrying", "step", seq=2, due_at=START)]
    for entry in (*ended, Entry("a", "step", seq=4, checkpoint='{"n":1}')):
        assert await pipe.child.expect_crash(CRASH._replace(entry=CRASH.entry._replace(name=entry.name)))
        await pipe.child.save(entry)
    await worker.clock.advance(3)
    result = await pipe.server.record_crash(ProcessDied("Killed."))
    assert (result.outcome, result.delay, result.error.message) == (Outcome.FAILED, 10, "Killed.")
    *others, failed = worker.entries.values()
    assert (others, failed.seq, failed.checkpoint, failed.due_at) == (ended, 5, '{"n":1}', at(13))
    error, is_exhausted = describe_failure(failed)
    assert ("Killed." in error.message, is_exhausted) == (True, True)


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_crash_is_not_a_failure_after_an_interruption_or_in_an_outage(is_interrupted: bool) -> None:
    worker = Attempt()
    pipe = Pipe(worker)
    await pipe.child.expect_crash(CRASH)
    if is_interrupted:
        worker.ctx.cancel_reason = CancelReason.LOST
    else:
        worker.save = AsyncMock(side_effect=StoreUnavailable("Down."))
    assert (await pipe.server.record_crash(ProcessDied("Killed.")), worker.entries) == (None, {})
