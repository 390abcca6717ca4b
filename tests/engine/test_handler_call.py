"""The states of a handler's call, and when a run keeps its claim."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextvars import Context
from typing import Any

import anyio
import pytest

from actorjobs._engine.handler_call import CallState, HandlerCall, Location
from actorjobs._engine.occupant import SlotLoan
from actorjobs._engine.outcome import CallResult
from actorjobs._jobs.handler.context import Signal, check_result_wanted
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import CancelReason, Outcome
from actorjobs._support.threads import current_threads
from actorjobs.errors import AttemptCanceled, IgnoredCancellation
from tests.store.conformance.support import row_to_claim
from tests.support.engine import RecordingSupervisor, SettlingClock, new_context

GRACE = 5.0
SUCCESS = AttemptResult(outcome=Outcome.SUCCEEDED)


class Handler:
    """A handler that only counts its cancellations, and that can stand in for its thread."""

    def __init__(self) -> None:
        self.clock = SettlingClock()
        self.ctx = new_context()
        self.loan = SlotLoan(lambda _slots: None)
        self.call = HandlerCall(row_to_claim("a"), self.loan, self.clock)
        self.cancellations = 0
        self.is_shielded = False
        self.obeys_cancellation = False
        self.result: CallResult = SUCCESS
        self._may_return = asyncio.Event()
        self._thread_has_returned = asyncio.Event()

    async def start(self, location: Location, *, exclusive: bool = False, thread: bool = False) -> HandlerCall:
        self.call.location = location
        self.call.threads.is_exclusive = exclusive
        if thread:
            self.start_thread()
        self.actor = asyncio.create_task(self.call.run(self._work(), self.ctx, Context()))
        await self.clock.settle()
        return self.call

    def start_thread(self) -> None:
        thread_call: Any = self
        self.call.threads.calls.add(thread_call)

    async def cancel(self, reason: CancelReason, *, wait: float = 0.0) -> None:
        self.call.cancel(reason)
        await self.clock.advance(wait)

    async def finish_task(self) -> None:
        self._may_return.set()
        await self.clock.settle()

    async def finish_thread(self) -> None:
        self.call.threads.calls.clear()
        self._thread_has_returned.set()
        await self.clock.settle()

    async def wait(self) -> None:
        await self._thread_has_returned.wait()

    async def _work(self) -> CallResult:
        assert current_threads.get() is self.call.threads
        with anyio.CancelScope(shield=self.is_shielded):
            while not self._may_return.is_set():
                try:
                    await self._may_return.wait()
                except asyncio.CancelledError:
                    self.cancellations += 1
                    if self.obeys_cancellation:
                        raise
        return self.result


@pytest.fixture
async def handler() -> AsyncIterator[Handler]:
    handler = Handler()
    yield handler
    await handler.finish_thread()
    await handler.finish_task()


async def test_call_that_is_canceled_before_its_start_never_starts(handler: Handler) -> None:
    await handler.cancel(CancelReason.CANCELED)
    handler.call.end_grace()
    assert (handler.call.state, handler.call.is_executing) == (CallState.NOT_STARTED, False)
    call = await handler.start(Location.LOOP)
    assert (call.state, call.task, handler.ctx.cancel_reason) == (CallState.FINISHED, None, CancelReason.CANCELED)
    assert isinstance(handler.actor.result(), asyncio.CancelledError)


async def test_call_cannot_be_canceled_once_it_has_finished(handler: Handler) -> None:
    call = await handler.start(Location.LOOP)
    done = asyncio.create_task(call.wait_done())
    await handler.clock.settle()
    assert (call.state, call.is_executing, call.is_held, done.done()) == (CallState.RUNNING, True, False, False)
    await handler.finish_task()
    await handler.cancel(CancelReason.CANCELED)
    assert (call.state, call.is_executing, done.done()) == (CallState.FINISHED, False, True)
    assert (handler.actor.result(), handler.ctx.cancel_reason) == (SUCCESS, None)


async def test_handler_that_has_just_returned_is_not_canceled(handler: Handler) -> None:
    call = await handler.start(Location.LOOP)
    finishing = asyncio.create_task(handler.finish_task())
    while call.is_executing:
        await asyncio.sleep(0)
    assert call.state is CallState.RUNNING
    call.cancel(CancelReason.TIMEOUT)
    await finishing
    assert (handler.actor.result(), handler.ctx.cancel_reason) == (SUCCESS, None)


@pytest.mark.parametrize(("location", "cancellations"), [(Location.LOOP, 1), (Location.THREAD, 0)])
async def test_timeout_cancels_the_handler_once(handler: Handler, location: Location, cancellations: int) -> None:
    handler.call.timeout = 10
    handler.ctx.chunk = [new_context()]
    supervisor = RecordingSupervisor(handler.ctx)
    call = await handler.start(location)
    await handler.clock.advance(9.75)
    assert call.state is CallState.RUNNING
    await handler.clock.advance(0.25)
    await handler.cancel(CancelReason.SHUTDOWN)
    assert (call.state, handler.cancellations) == (CallState.CANCELING, cancellations)
    assert [ctx.cancel_reason for ctx in (handler.ctx, *handler.ctx.chunk)] == [CancelReason.TIMEOUT] * 2
    assert supervisor.signals == [Signal.INTERRUPT]


async def test_timeout_of_a_child_process_starts_when_the_child_has_the_run(handler: Handler) -> None:
    handler.call.timeout = 10
    call = await handler.start(Location.PROCESS)
    await handler.clock.advance(100)
    call.start_timeout()
    assert (call.state, call.is_executing) == (CallState.RUNNING, False)
    await handler.clock.advance(10)
    assert (handler.ctx.cancel_reason, handler.cancellations) == (CancelReason.TIMEOUT, 1)


async def test_timers_end_with_the_call(handler: Handler) -> None:
    fired: list[str] = []
    call = await handler.start(Location.LOOP)
    call.start_timer(1, lambda: fired.append("started before the end"))
    await handler.finish_task()
    call.start_timer(1, lambda: fired.append("started after the end"))
    await handler.clock.advance(1)
    assert fired == []


async def test_obeyed_cancellation_is_returned_rather_than_raised(handler: Handler) -> None:
    handler.obeys_cancellation = True
    call = await handler.start(Location.LOOP)
    await handler.cancel(CancelReason.CANCELED)
    assert (call.state, type(handler.actor.result())) == (CallState.FINISHED, asyncio.CancelledError)


async def test_shield_defers_a_cancellation_until_the_grace_period_ends(handler: Handler) -> None:
    handler.is_shielded = True
    await handler.start(Location.LOOP)
    await handler.cancel(CancelReason.TIMEOUT, wait=GRACE - 0.25)
    assert handler.cancellations == 0
    await handler.clock.advance(0.25)
    assert handler.cancellations == 1


@pytest.mark.parametrize(
    ("location", "reason"), [(Location.LOOP, CancelReason.SUSPENDED), (Location.PROCESS, CancelReason.TIMEOUT)]
)
async def test_shield_defers_neither_a_suspension_nor_the_stop_of_a_child(
    handler: Handler, location: Location, reason: CancelReason
) -> None:
    handler.is_shielded = True
    await handler.start(location)
    await handler.cancel(reason)
    assert handler.cancellations == 1


@pytest.mark.parametrize(
    ("location", "options", "reason", "state"),
    [
        (Location.LOOP, {}, CancelReason.TIMEOUT, CallState.ABANDONED),
        (Location.LOOP, {}, CancelReason.LOST, CallState.ABANDONED),
        (Location.LOOP, {"exclusive": True}, CancelReason.TIMEOUT, CallState.HELD),
        (Location.LOOP, {"thread": True}, CancelReason.LOST, CallState.HELD),
        (Location.THREAD, {}, CancelReason.LOST, CallState.HELD),
        (Location.THREAD, {"thread": True}, CancelReason.TIMEOUT, CallState.ABANDONED),
        (Location.THREAD, {"thread": True, "exclusive": True}, CancelReason.CANCELED, CallState.HELD),
        (Location.PROCESS, {"exclusive": True}, CancelReason.LOST, CallState.ABANDONED),
    ],
)
async def test_handler_that_outlasts_the_grace_period_is_held_only_if_it_keeps_its_claim(
    handler: Handler, location: Location, options: dict[str, bool], reason: CancelReason, state: CallState
) -> None:
    call = await handler.start(location, **options)
    await handler.cancel(reason, wait=GRACE - 0.25)
    await handler.cancel(CancelReason.SHUTDOWN)
    assert call.state is CallState.CANCELING
    await handler.clock.advance(0.25)
    is_held = state is CallState.HELD
    assert (call.state, call.is_held, call.blocks_takeover) == (state, is_held, is_held)
    assert call.is_hung is (is_held and reason is not CancelReason.LOST)
    assert handler.loan.waiters == int(is_held)

    await handler.finish_thread()
    await handler.finish_task()
    assert handler.loan.waiters == 0
    if is_held:
        assert (call.state, handler.actor.result()) == (CallState.FINISHED, SUCCESS)
    else:
        assert (call.state, type(handler.actor.result())) == (CallState.ABANDONED, IgnoredCancellation)


@pytest.mark.parametrize(
    ("reason", "state"),
    [
        (CancelReason.TIMEOUT, CallState.ABANDONED),
        (CancelReason.CANCELED, CallState.ABANDONED),
        (CancelReason.LOST, CallState.HELD),
    ],
)
async def test_timeout_or_request_ends_the_hold_after_a_lost_lease(
    handler: Handler, reason: CancelReason, state: CallState
) -> None:
    call = await handler.start(Location.THREAD, thread=True)
    await handler.cancel(CancelReason.LOST, wait=GRACE)
    await handler.cancel(reason)
    assert (call.state, handler.ctx.cancel_reason) == (state, CancelReason.LOST)


async def test_timeout_after_a_lost_lease_neither_shortens_the_grace_period_nor_frees_a_key(handler: Handler) -> None:
    call = await handler.start(Location.THREAD, thread=True, exclusive=True)
    await handler.cancel(CancelReason.LOST)
    await handler.cancel(CancelReason.TIMEOUT)
    assert call.state is CallState.CANCELING
    await handler.clock.advance(GRACE)
    assert call.is_hung


@pytest.mark.parametrize(("timeout", "wait"), [(10, 300), (400, 400)])
async def test_timed_out_thread_is_held_until_it_counts_as_hung(handler: Handler, timeout: int, wait: int) -> None:
    handler.call.timeout = timeout
    call = await handler.start(Location.THREAD, thread=True)
    await handler.clock.advance(timeout + wait - 0.25)
    assert (call.state, call.is_hung, handler.loan.waiters) == (CallState.HELD, True, 1)
    await handler.clock.advance(0.5)
    assert (call.state, handler.loan.waiters) == (CallState.ABANDONED, 0)


async def test_value_of_a_timed_out_thread_can_pass_through_slow_middleware(handler: Handler) -> None:
    handler.call.timeout = 10
    await handler.start(Location.THREAD, thread=True)
    await handler.clock.advance(11)
    await handler.finish_thread()
    await handler.clock.advance(GRACE)
    await handler.finish_task()
    assert (handler.actor.result(), handler.cancellations) == (SUCCESS, 0)


@pytest.mark.parametrize(("starts", "state"), [(True, CallState.HELD), (False, CallState.ABANDONED)])
async def test_thread_that_starts_after_the_timeout_is_held(handler: Handler, starts: bool, state: CallState) -> None:
    handler.call.timeout = 10
    call = await handler.start(Location.THREAD)
    await handler.clock.advance(11)
    if starts:
        handler.start_thread()
    await handler.clock.advance(GRACE)
    assert call.state is state


@pytest.mark.parametrize("canceled_at", [8, 12, 100])
async def test_canceled_run_is_not_held_for_its_timed_out_thread(handler: Handler, canceled_at: int) -> None:
    handler.call.timeout = 10
    call = await handler.start(Location.THREAD, thread=True)
    await handler.clock.advance(canceled_at)
    await handler.cancel(CancelReason.CANCELED, wait=GRACE)
    assert call.state is CallState.ABANDONED


@pytest.mark.parametrize("reason", [CancelReason.LOST, CancelReason.SHUTDOWN, CancelReason.CANCELED])
async def test_late_result_is_wanted_only_while_the_timeout_is_the_only_reason_to_stop(
    handler: Handler, reason: CancelReason
) -> None:
    handler.call.timeout = 10
    await handler.start(Location.THREAD, thread=True)
    await handler.clock.advance(100)
    check_result_wanted(handler.ctx)
    await handler.cancel(reason)
    with pytest.raises(AttemptCanceled):
        check_result_wanted(handler.ctx)


async def test_claim_is_kept_until_the_wait_for_the_last_step_ends(handler: Handler) -> None:
    call = await handler.start(Location.LOOP, thread=True)
    waits = [call.wait_for_thread(10, lambda: None) for _ in range(2)]
    call.hold_for_step("a", waits[0])
    assert (call.state, call.is_hung, handler.loan.waiters) == (CallState.RUNNING, True, 1)
    waits[0].close()
    assert (call.is_held, handler.loan.waiters) == (False, 0)
    await handler.cancel(CancelReason.TIMEOUT, wait=GRACE)
    assert call.state is CallState.HELD
    waits[1].close()
    assert call.state is CallState.ABANDONED


async def test_releasing_the_claim_abandons_a_held_call_and_reclaims_its_slot(handler: Handler) -> None:
    call = await handler.start(Location.THREAD, thread=True, exclusive=True)
    await handler.cancel(CancelReason.TIMEOUT, wait=GRACE)
    call.end_grace()
    await handler.clock.settle()
    assert handler.loan.waiters == 1
    call.stop_keeping_claim()
    await handler.clock.settle()
    assert (call.state, call.is_executing, handler.loan.waiters) == (CallState.ABANDONED, True, 0)


async def test_releasing_the_claim_is_final(handler: Handler) -> None:
    call = await handler.start(Location.THREAD, thread=True, exclusive=True)
    call.stop_keeping_claim()
    assert call.state is CallState.RUNNING
    await handler.cancel(CancelReason.LOST)
    await handler.cancel(CancelReason.TIMEOUT, wait=GRACE)
    assert call.state is CallState.ABANDONED


@pytest.mark.parametrize(("exclusive", "state"), [(False, CallState.FINISHED), (True, CallState.HELD)])
async def test_exclusive_run_waits_for_a_thread_that_outlives_its_handler(
    handler: Handler, exclusive: bool, state: CallState
) -> None:
    call = await handler.start(Location.LOOP, thread=True, exclusive=exclusive)
    await handler.finish_task()
    assert call.state is state
    call.threads.calls.clear()
    assert not call.is_held
    await handler.finish_thread()
    assert handler.actor.result() == SUCCESS


@pytest.mark.parametrize(
    ("options", "blocks"), [({}, False), ({"thread": True}, True), ({"exclusive": True}, True)], ids=str
)
async def test_only_a_thread_or_a_key_blocks_a_takeover(
    handler: Handler, options: dict[str, bool], blocks: bool
) -> None:
    call = await handler.start(Location.LOOP, **options)
    assert call.blocks_takeover is blocks


@pytest.mark.parametrize(
    ("options", "reason", "cancellations"),
    [
        ({}, CancelReason.TIMEOUT, 1),
        ({"exclusive": True}, CancelReason.TIMEOUT, 1),
        ({"thread": True}, CancelReason.TIMEOUT, 0),
        ({}, CancelReason.LOST, 0),
    ],
)
async def test_middleware_of_an_overdue_def_handler_is_canceled_unless_its_result_is_awaited(
    handler: Handler, options: dict[str, bool], reason: CancelReason, cancellations: int
) -> None:
    await handler.start(Location.THREAD, **options)
    await handler.cancel(reason, wait=GRACE)
    assert handler.cancellations == cancellations


async def test_held_def_handler_can_still_deliver_the_result_of_its_thread(handler: Handler) -> None:
    call = await handler.start(Location.THREAD, thread=True, exclusive=True)
    await handler.cancel(CancelReason.TIMEOUT, wait=GRACE)
    await handler.finish_thread()
    await handler.cancel(CancelReason.CANCELED)
    assert handler.cancellations == 0
    call.stop_keeping_claim()
    await handler.clock.settle()
    assert handler.cancellations == 1


async def test_canceling_the_actor_abandons_and_cancels_its_handler(handler: Handler) -> None:
    call = await handler.start(Location.LOOP, exclusive=True)
    handler.actor.cancel()
    assert call.state is CallState.ABANDONED
    await handler.clock.settle()
    assert (handler.actor.cancelled(), handler.cancellations) == (True, 1)


async def test_late_error_of_an_abandoned_handler_loses_its_frames(handler: Handler) -> None:
    with pytest.raises(ZeroDivisionError) as caught:
        _ = 1 / 0
    handler.result = caught.value
    await handler.start(Location.LOOP)
    await handler.cancel(CancelReason.TIMEOUT, wait=GRACE)
    await handler.finish_task()
    assert caught.value.__traceback__ is None
