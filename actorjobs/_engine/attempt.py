"""The state of one running attempt, and the slot that it occupies."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext
from contextvars import Context, ContextVar
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from actorjobs import _codec as codec
from actorjobs._engine.cancellation import Cancellation
from actorjobs._engine.outcome import CallResult
from actorjobs._jobs.context import JobContext
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.options.queue import Actor
from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.lifecycle import AttemptCounters, AttemptResult, decide
from actorjobs._model.run import CancelReason, Outcome, new_traceparent, parse_trace_id
from actorjobs._support.clock import Clock, Timer
from actorjobs._tasks import start_task
from actorjobs.errors import IgnoredCancellation
from actorjobs.telemetry._tracing.tracer import AttemptSpan

logger = logging.getLogger("actorjobs.worker")

CANCEL_GRACE_SECONDS = 5.0
"""The time that a canceled handler has to clean up before it loses its slot."""


@dataclass(slots=True)
class SlotLoan:
    """Lends a slot to other runs while its handler waits for at least one of them.

    Otherwise, parents that wait for their children could occupy every slot of a queue.
    """

    lend: Callable[[int], None]
    """`lend(1)` lends a slot, `lend(-1)` takes it back."""
    waits: int = 0
    is_over: bool = False
    """Whether the attempt has ended. Tasks that its handler leaked may still be waiting."""

    def __enter__(self) -> None:
        self.waits += 1
        if self.waits == 1 and not self.is_over:
            self.lend(1)

    def __exit__(self, *_error: object) -> None:
        self.waits -= 1
        if self.waits == 0 and not self.is_over:
            self.lend(-1)


slot_loan: ContextVar[AbstractContextManager[None]] = ContextVar("actorjobs_slot_loan", default=nullcontext())  # noqa: B039 - it keeps nothing
"""`with slot_loan.get():` lends the slot of the current handler during the block. Does nothing outside of handlers."""


@dataclass(slots=True)
class Slot:
    """The actor that performs an attempt, and whether it must be replaced afterwards."""

    name: str
    own: Actor | None = None
    needs_restart: bool = False
    restarts_pool: bool = False
    loan: SlotLoan | None = None


class RunningAttempt:
    """One attempt, from the call of its handler to its settlement.

    A handler that ignores cancellation, or stays in a shielded anyio scope, is
    abandoned after `CANCEL_GRACE_SECONDS`.
    """

    ctx: JobContext[Any]
    """Set before the handler starts."""

    def __init__(self, *, claim: Claim, slot: Slot, span: AttemptSpan | None, claimed: float, clock: Clock) -> None:
        """`claimed` is when the actor got the claim, in the clock's monotonic seconds."""
        self.claim = claim
        self.slot = slot
        self.traceparent = new_traceparent(claim.traceparent) if span is None else span.traceparent
        self.is_cancelable = self.is_on_loop = self._survives_lease = False
        self._span = span
        self._clock = clock
        self._claimed = claimed
        self._began = clock.monotonic()
        self._started_after = 0.0
        self._timeout: float | None = None
        self._is_isolated = False
        self._suspension: AttemptResult | None = None
        self._completion: AttemptResult | None = None
        self._task: asyncio.Task[CallResult] | None = None
        self._cancellation: Cancellation | None = None
        self._end: asyncio.Future[CallResult] = asyncio.get_running_loop().create_future()
        self._timers: list[Timer] = []

    @property
    def seconds(self) -> float:
        """The duration of the attempt so far."""
        return self._clock.monotonic() - self._began

    @property
    def has_lent_slot(self) -> bool:
        return self.slot.loan is not None and self.slot.loan.waits > 0

    @property
    def coroutine(self) -> Any:
        """The coroutine that runs the handler, for stack traces."""
        return None if self._task is None else self._task.get_coro()

    @property
    def deadline(self) -> datetime | None:
        """The time at which the attempt times out, by the store's clock."""
        return None if self._timeout is None else self.claim.claimed_at + timedelta(seconds=self._timeout)

    def configure(self, definition: Definition, *, isolated: bool) -> None:
        """Apply the job's timeout and cancellation rules.

        A `def` handler in a thread cannot be interrupted. It can only be asked to stop.
        """
        self.is_cancelable = definition.is_async or isolated
        self.is_on_loop = definition.is_async and not isolated
        self._is_isolated = isolated
        self._survives_lease = definition.on_lease_loss == "continue"
        self._timeout = definition.timeout if self.claim.timeout is None else self.claim.timeout

    async def call(self, work: Coroutine[Any, Any, CallResult], variables: Context) -> CallResult:
        """Run the handler in its own task, and wait until it ends or is abandoned.

        A result passed to `suspend` replaces whatever the handler returns or raises. A
        result passed to `success` replaces only what it returns.
        """
        self._started_after = self._clock.monotonic() - self._claimed
        if self.slot.loan is not None:
            variables.run(slot_loan.set, self.slot.loan)
        if self._span is not None:
            self._span.enter(variables)
        self._task = task = start_task(work, name=self.claim.run_id, context=variables)
        task.add_done_callback(self._task_ended)
        if not self._is_isolated:
            self._limit_time()
        try:
            result = await self._end
        except asyncio.CancelledError:  # the actor was canceled: stop its handler too
            task.cancel()
            raise
        finally:
            for timer in self._timers:
                timer.cancel()
        if self._suspension is not None and self.ctx.cancel_reason is CancelReason.SLEEPING:
            return self._suspension
        if self._completion is not None and not isinstance(result, BaseException):
            return self._completion
        return result

    def child_started(self) -> None:
        """Start the timeout, now that a child process has taken the run."""
        self._started_after = self._clock.monotonic() - self._claimed
        self._limit_time()

    def _limit_time(self) -> None:
        if self._timeout is not None:
            self._timers.append(self._clock.call_later(self._timeout, partial(self.cancel, CancelReason.TIMEOUT)))

    def cancel(self, reason: CancelReason) -> None:
        """Ask the handler to end. The first reason counts."""
        if reason is CancelReason.LOST and self._survives_lease:
            return
        if self._task is None or self._end.done() or self.ctx.cancel_reason is not None:
            return
        self.ctx.cancel_reason = reason
        # A suspension is the handler's own request, and its `await` never returns.
        if self.is_on_loop and reason is not CancelReason.SLEEPING:
            self._cancellation = Cancellation(self._task)
            self._cancellation.request()
        elif self.is_cancelable:
            self._task.cancel()
        self._timers.append(self._clock.call_later(CANCEL_GRACE_SECONDS, self.abandon))

    def now(self) -> datetime:
        """Return the current time by the store's clock."""
        return self.claim.claimed_at + timedelta(seconds=self._clock.monotonic() - self._claimed)

    def suspend(self, result: AttemptResult) -> None:
        """Interrupt the handler and end the attempt with `result`."""
        self._suspension = result
        self.cancel(CancelReason.SLEEPING)

    def abandon(self) -> None:
        """Stop waiting for the handler, which frees its run and its slot."""
        if self._end.done():
            return
        if self._cancellation is not None:
            self._cancellation.force()
        logger.error(
            "run %s (%s) ignores that it was canceled (%s): its slot goes to the next run",
            self.claim.run_id,
            self.claim.job,
            self.ctx.cancel_reason,
        )
        self._end.set_result(
            IgnoredCancellation(f"the handler was canceled ({self.ctx.cancel_reason}) and went on regardless")
        )

    def _task_ended(self, task: asyncio.Task[CallResult]) -> None:
        result = asyncio.CancelledError() if task.cancelled() else task.result()
        if not self._end.done():
            self._end.set_result(result)
        elif isinstance(result, BaseException):
            codec.clear_frames(result)  # the handler was given up before

    def success(self, definition: Definition, value: Any) -> Settlement:
        """Return the settlement for a success that the handler commits itself.

        The run may then finish before its handler does, so a lost lease no longer cancels it.

        Raises:
            ResultInvalid: The value cannot be stored.
        """
        self._survives_lease = True
        self._completion = AttemptResult(outcome=Outcome.SUCCEEDED, value=definition.encode_result(value))
        return self.settlement(self._completion)

    def settlement(self, result: AttemptResult) -> Settlement:
        """Return the settlement for a result, with the decision about the run's next state."""
        claim, ctx, trace_id = self.claim, getattr(self, "ctx", None), None
        counters: AttemptCounters = claim
        if ctx is not None and ctx.failures != claim.failures:  # progress resets the count
            counters = AttemptCounters(
                failures=ctx.failures, max_attempts=claim.max_attempts, lost_attempts=claim.lost_attempts
            )
        if self._span is not None and parse_trace_id(self.traceparent) != parse_trace_id(claim.traceparent):
            trace_id = parse_trace_id(self.traceparent)
        return Settlement(
            claim=claim,
            outcome=result.outcome,
            decision=decide(counters, result),
            awaits=result.awaits,
            result=result.value,
            error=result.error,
            actor=self.slot.name,
            started_after=self._started_after,
            seconds=self._clock.monotonic() - self._began,
            span_id=self.traceparent[36:52],
            trace_id=trace_id,
        )
