"""Dispatches to a stalled store: their deadline, their cancellation, and what counts as progress."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Callable, Coroutine, Sequence
from types import SimpleNamespace
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._engine.dispatch import DispatchPipeline, DispatchWait
from actorjobs._engine.dispatch_deadline import TICK_SECONDS, DispatchDeadline
from actorjobs._engine.group_commit import GroupCommitWriter
from actorjobs._model.run import Accepted, Envelope, ReceivedEnvelope, new_traceparent
from actorjobs._store.execution.dispatches import OnSend
from actorjobs._store.execution.insert_progress import InsertProgress
from actorjobs._store.sql.new_rows import envelopes_to_rows
from actorjobs.errors import StorePermissionDenied, ValueRejected
from tests.store.conformance.support import envelope
from tests.support.engine import SettlingClock, build_services


class Stall:
    """A pipeline on a store whose inserts wait first for a connection, and then for a response."""

    def __init__(self, clock: SettlingClock, dispatch_timeout: float = 0) -> None:
        self.clock = clock
        self.completed_writes = 0
        self.has_connection = asyncio.Event()
        self.has_connection.set()
        self.responses: asyncio.Queue[Exception | None] = asyncio.Queue()
        self.sent: list[str] = []
        stub: Any = self
        self.progress = InsertProgress(stub)
        services = build_services(SimpleNamespace(dispatches=self), clock)
        self.pipeline = DispatchPipeline(
            services,
            writer=GroupCommitWriter(services),
            metrics=None,
            authorize=None,
            wait=DispatchWait(dispatch_timeout, retention=3600) if dispatch_timeout else None,
            deadline=DispatchDeadline(self.progress, redacted_url="db", dispatch_timeout=dispatch_timeout),
        )

    async def insert(self, envelopes: Sequence[Envelope], on_send: OnSend) -> list[Accepted]:
        async def write(work: Callable[[None], None]) -> None:
            await self.has_connection.wait()
            work(None)
            if error := await self.responses.get():
                raise error

        await self.progress.track(write, lambda _: self.sent.extend(item.id for item in envelopes), on_send)
        return [Accepted(run_id=item.id, existing=False) for item in envelopes]

    async def insert_all(self, envelopes: Sequence[Envelope], _tx: object, on_send: OnSend) -> list[Accepted]:
        return await self.insert(envelopes, on_send)

    async def start(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        task = asyncio.create_task(work)
        await self.clock.settle()
        return task

    async def dispatch(self, item: Envelope | None = None) -> asyncio.Task[Any]:
        return await self.start(self.pipeline.process(item or envelope()))

    async def wait(self, seconds: float, *, with_other_writes: bool = False) -> None:
        for _ in range(round(seconds / TICK_SECONDS)):
            self.completed_writes += with_other_writes
            await self.clock.advance(TICK_SECONDS)

    async def respond(self, *errors: Exception | None) -> None:
        for error in errors:
            self.responses.put_nowait(error)
        await self.clock.settle()

    async def recover(self) -> None:
        self.has_connection.set()
        await self.respond(*[None] * 10)


@pytest.fixture
async def clock(monkeypatch: pytest.MonkeyPatch, real_time_budgets: None) -> SettlingClock:
    clock = SettlingClock()
    clock.replace_real_time(monkeypatch)
    return clock


@pytest.fixture
def stall(clock: SettlingClock) -> Stall:
    return Stall(clock)


def outage(*, may_have_committed: bool = False) -> aj.StoreUnavailable:
    error = aj.StoreUnavailable("The connection was lost.")
    error.may_have_committed = may_have_committed
    return error


def error_of(task: asyncio.Task[Any]) -> aj.StoreUnavailable:
    error = task.exception()
    assert isinstance(error, aj.StoreUnavailable)
    return error


@pytest.mark.parametrize(("dispatch_timeout", "seconds"), [(0, 20), (5, 20), (30, 30)])
async def test_each_dispatch_fails_at_its_own_deadline(
    clock: SettlingClock, dispatch_timeout: float, seconds: int
) -> None:
    stall = Stall(clock, dispatch_timeout)
    first = envelope()
    sent = await stall.dispatch(first)
    await stall.wait(5)
    unsent = await stall.dispatch()
    await stall.wait(seconds - 5)
    assert not sent.done()
    await stall.wait(0.5)
    assert (error_of(sent).may_have_committed, unsent.done()) == (True, False)
    assert f"accepted no dispatch for {seconds} s. The likely cause is a lock" in str(error_of(sent))
    await stall.wait(5)
    assert not error_of(unsent).may_have_committed
    await stall.recover()
    assert (stall.sent, unsent.cancelling()) == ([first.id], 0)


@pytest.mark.parametrize("has_connection", [False, True])
async def test_every_kind_of_dispatch_expires_and_reports_whether_it_was_sent(
    stall: Stall, has_connection: bool
) -> None:
    if not has_connection:
        stall.has_connection.clear()
    tasks = [
        await stall.dispatch(),
        await stall.dispatch(envelope(idempotency_key="key")),
        await stall.start(stall.pipeline.process_many([envelope(), envelope()])),
    ]
    await stall.wait(20.5)
    assert [error_of(task).may_have_committed for task in tasks] == [has_connection] * 3
    await stall.recover()
    assert len(stall.sent) == (4 if has_connection else 0)


@pytest.mark.parametrize("response", [None, ValueRejected("Too long.")], ids=["committed", "rejected"])
async def test_time_counts_from_the_last_completed_insert(stall: Stall, response: Exception | None) -> None:
    ahead = await stall.dispatch()
    behind = await stall.dispatch()
    await stall.wait(15)
    await stall.respond(response)
    await stall.wait(20)
    assert (type(ahead.exception()), behind.done()) == (type(response), False)
    await stall.wait(0.5)
    error_of(behind)
    await stall.recover()


@pytest.mark.parametrize("state", ["waiting for its turn", "executing", "failed"])
async def test_other_writes_count_only_for_an_insert_that_is_waiting_for_its_turn(stall: Stall, state: str) -> None:
    if state == "waiting for its turn":
        stall.has_connection.clear()
    task = await stall.dispatch()
    if state == "failed":
        stall.has_connection.clear()
        await stall.respond(outage())
    await stall.wait(20.5, with_other_writes=True)
    await stall.recover()
    if state == "waiting for its turn":
        assert not task.result().existing
    else:
        assert ("Last error: The connection was lost." in str(error_of(task))) is (state == "failed")


@pytest.mark.parametrize(("runs", "characters"), [(5000, 0), (1, 5_000_000)])
async def test_large_insert_extends_the_deadline(stall: Stall, runs: int, characters: int) -> None:
    [row] = envelopes_to_rows([envelope()])
    assert not isinstance(row, Exception)
    row["payload"] = "x" * characters
    with stall.progress.allow_for(runs, [row]):
        task = await stall.dispatch()
        await stall.wait(25)
        assert not task.done()
        await stall.wait(0.5)
        error_of(task)
    assert stall.progress.allowance_seconds == 0
    await stall.recover()


async def test_pause_of_the_process_does_not_count(stall: Stall) -> None:
    task = await stall.dispatch()
    stall.clock.skip(3600)
    await stall.wait(19)
    await stall.recover()
    assert not task.result().existing


async def test_dispatch_from_a_canceled_task_still_gets_the_error(stall: Stall) -> None:
    async def clean_up() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await stall.pipeline.process(envelope())

    task = await stall.start(clean_up())
    task.cancel()
    await stall.wait(21)
    error_of(task)
    await stall.recover()


async def test_job_messages_neither_expire_nor_lose_their_place(stall: Stall) -> None:
    messages = [ReceivedEnvelope(**dict(envelope()), body_digest="") for _ in range(3)]
    first, canceled, last = [await stall.dispatch(message) for message in messages]
    canceled.cancel()
    await stall.wait(21)
    await stall.recover()
    assert (first.exception(), last.exception(), stall.sent) == (None, None, [message.id for message in messages])


async def test_canceled_dispatch_is_not_retried(stall: Stall) -> None:
    items = [envelope(), envelope()]
    canceled, kept = [asyncio.create_task(stall.pipeline.process(item)) for item in items]
    await stall.clock.settle()
    canceled.cancel()
    await stall.respond(outage(), None)
    assert stall.sent[2:] == [kept.result().run_id]


async def test_canceled_dispatch_is_freed_during_the_stall(stall: Stall) -> None:
    await stall.dispatch()
    item = envelope(traceparent=new_traceparent())  # The pipeline has no reason to copy this envelope.
    reference = weakref.ref(item)
    task = await stall.dispatch(item)
    task.cancel()
    await stall.clock.settle()
    del task, item
    gc.collect()
    assert reference() is None
    await stall.recover()


async def test_possible_commit_of_one_dispatch_does_not_spread_to_its_group(clock: SettlingClock) -> None:
    stall = Stall(clock, dispatch_timeout=30)
    uncertain = await stall.dispatch()
    await stall.respond(outage(may_have_committed=True), outage())
    ahead = await stall.dispatch()
    await stall.wait(1)
    certain = await stall.dispatch()
    await stall.respond(None, StorePermissionDenied("Denied."), StorePermissionDenied("Denied."))
    assert ahead.exception() is None
    assert (error_of(uncertain).may_have_committed, error_of(certain).may_have_committed) == (True, False)
