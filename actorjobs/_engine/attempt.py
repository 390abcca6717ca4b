"""The state of one running attempt, and the slot that it occupies."""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, nullcontext
from contextvars import Context, ContextVar
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from actorjobs import _codec as codec
from actorjobs._engine.outcome import CallResult
from actorjobs._jobs.actor import Actor
from actorjobs._jobs.context import JobContext, Signal, Supervisor, get_internals
from actorjobs._jobs.definition import Definition
from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.lifecycle import AttemptCounters, AttemptResult, decide
from actorjobs._model.run import CancelReason, new_traceparent
from actorjobs._support.clock import Clock, Timer
from actorjobs._support.threads import AttemptThreads, current_threads
from actorjobs._tasks import Cancellation, start_task
from actorjobs.errors import IgnoredCancellation
from actorjobs.telemetry._tracing.tracer import AttemptSpan

logger = logging.getLogger("actorjobs.worker")

CANCEL_GRACE_SECONDS = 5.0
"""Seconds that a canceled handler has to clean up before it loses its slot."""


@dataclass(slots=True)
class SlotLoan:
    """A context manager that lends out a slot while its handler waits for other runs.

    Without it, parent runs that wait for their children could occupy every slot of a
    queue and deadlock.
    """

    lend: Callable[[int], None]
    """A callback: `lend(1)` lends the slot out and `lend(-1)` reclaims it."""
    waiters: int = 0
    is_finished: bool = False
    """Whether the attempt has finished.

    Tasks that its handler leaked may still be waiting.
    """

    def __enter__(self) -> None:
        self.waiters += 1
        if self.waiters == 1 and not self.is_finished:
            self.lend(1)

    def __exit__(self, *_error: object) -> None:
        self.waiters -= 1
        if self.waiters == 0 and not self.is_finished:
            self.lend(-1)


slot_loan: ContextVar[AbstractContextManager[None]] = ContextVar("actorjobs_slot_loan", default=nullcontext())  # noqa: B039 - the default is stateless
"""The current handler's `SlotLoan`, or a no-op outside a handler.

Use `with slot_loan.get():` to lend out the slot for the duration of a block.
"""


@dataclass(slots=True)
class Slot:
    """The actor that performs an attempt, and whether it must be replaced afterward."""

    name: str
    actor: Actor | None = None
    """The application's actor, if the queue has one."""
    is_isolated: bool = False
    """Whether `actor` is a proxy for an actor in a child process."""
    needs_restart: bool = False
    restarts_pool: bool = False
    loan: SlotLoan | None = None


class RunningAttempt:
    """One attempt, from the call of its handler to its settlement.

    A handler that ignores cancellation, or stays in a shielded anyio scope, is
    abandoned after `CANCEL_GRACE_SECONDS`. If `keeps_claim` is true, the attempt is
    *held* instead. It lends out its slot, and stays unsettled until its code has stopped.
    """

    ctx: JobContext[Any]
    """The job context, which is set before the handler starts."""
    members: Sequence[RunningAttempt] = ()
    """The attempts that share this call of the handler, if it performs a chunk."""
    advanced: frozenset[str] = frozenset()
    """The sources of the attempt's new progress. See `record_progress`."""

    def __init__(self, *, claim: Claim, slot: Slot, span: AttemptSpan | None, claimed_at: float, clock: Clock) -> None:
        """Create an attempt.

        `claimed_at` is the monotonic time at which the actor received the claim.
        """
        self.claim = claim
        self.counters: AttemptCounters = claim
        """The run's current counters, which progress can change after the claim."""
        self.retrying_since = claim.claimed_at
        """The time from which `max_elapsed` counts, which the `ContextFactory` may set."""
        self.deadline_start = claim.inserted_at
        """The time from which the job's deadline counts, which the `ContextFactory` may set."""
        self.slot = slot
        own_traceparent = None if span is None else span.traceparent
        self.traceparent = own_traceparent or claim.current_traceparent or new_traceparent()
        """The context for outgoing calls. An attempt without a span passes on the run's."""
        self.is_cancelable = False
        self.is_on_loop = False
        self.read_log: Callable[[AttemptResult], Awaitable[str | None]] | None = None
        """The source of `Settlement.log`, which the `ContextFactory` may set."""
        self.before_settlement: Callable[[AttemptResult], Awaitable[AttemptResult]] | None = None
        """A hook that finishes the context's pending writes, and can replace the result."""
        self.survives_lease = False
        self.span = span
        self._clock = clock
        self._claimed_at = claimed_at
        self._started_at = clock.monotonic()
        self._started_after = 0.0
        self._timeout: float | None = None
        self._is_isolated = False
        self._completion: Callable[[], Awaitable[CallResult]] | None = None
        self._task: asyncio.Task[CallResult] | None = None
        self._cancellation: Cancellation | None = None
        self._result: asyncio.Future[CallResult] = asyncio.get_running_loop().create_future()
        self._timers: list[Timer] = []
        self.threads = AttemptThreads()
        self._hold: asyncio.Task[None] | None = None
        self._is_overdue = False
        self._is_released = False
        self._is_forced = False
        self._outlasts_lease = False
        """Whether the handler uses a thread, and a lost lease is the only reason to stop it."""

    @property
    def seconds(self) -> float:
        """The duration of the attempt so far."""
        return self._clock.monotonic() - self._started_at

    @property
    def has_lent_slot(self) -> bool:
        return self.slot.loan is not None and self.slot.loan.waiters > 0

    @property
    def is_finished(self) -> bool:
        """Whether the handler has ended or has been abandoned."""
        return self._result.done()

    @property
    def caller(self) -> RunningAttempt:
        """The attempt that calls the handler, which differs for the members of a shared call."""
        return self

    @property
    def has_running_threads(self) -> bool:
        """Whether a `def` handler or step is executing, and has not been abandoned."""
        return bool(self.caller.threads.calls) and not self.is_finished

    @property
    def is_executing(self) -> bool:
        """Whether any of the attempt's code is running in this process, even if abandoned."""
        caller = self.caller
        has_task = caller._task is not None and not caller._task.done()
        return bool(caller.threads.calls) or (has_task and not caller._is_isolated)

    @property
    def is_held(self) -> bool:
        """Whether the attempt would have been settled by now, if its code had stopped."""
        return self.caller._hold is not None and self.is_executing and not self.is_finished

    @property
    def blocks_takeover(self) -> bool:
        """Whether another attempt of the run must wait for this attempt's code to stop."""
        return self.has_running_threads or (self.caller.keeps_claim and not self.is_finished)

    @property
    def is_hung(self) -> bool:
        """Whether the attempt is held after a timeout or cancellation, not merely an outage."""
        return self.is_held and not self.caller._outlasts_lease

    @property
    def keeps_claim(self) -> bool:
        """Whether settling now could start work that must not overlap the attempt's code."""
        if self._is_released:
            return False
        return self._outlasts_lease or (self.threads.is_exclusive and self.is_executing)

    @property
    def is_completing(self) -> bool:
        """Whether `complete` has been called."""
        return self._completion is not None

    @property
    def supervisor(self) -> Supervisor | None:
        return get_internals(self.ctx).supervisor

    @property
    def coroutine(self) -> Any:
        """The coroutine that runs the handler, for stack traces."""
        return None if self._task is None else self._task.get_coro()

    @property
    def other_secrets(self) -> frozenset[str]:
        """The secrets of other runs that the handler has seen, for redaction."""
        return frozenset()

    @property
    def deadline(self) -> datetime | None:
        """The time at which the attempt times out, according to the store's clock."""
        return None if self._timeout is None else self.claim.claimed_at + timedelta(seconds=self._timeout)

    def configure(self, definition: Definition, *, isolated: bool, on_lease_loss: str) -> None:
        """Apply the job's timeout and cancellation rules.

        A `def` handler in a thread cannot be interrupted, so it has to check for
        cancellation itself. `on_lease_loss` is the default for a job without its own.
        """
        self.is_cancelable = definition.is_async or isolated
        self.is_on_loop = definition.is_async and not isolated
        self._is_isolated = isolated
        self.survives_lease = (definition.on_lease_loss or on_lease_loss) == "continue"
        if not definition.is_durable:  # Its supervisor applies the timeout to each step.
            self._timeout = definition.timeout_for(self.claim)

    async def call(self, work: Coroutine[Any, Any, CallResult], variables: Context) -> CallResult:
        """Run the handler in its own task, and wait until it finishes or is abandoned.

        The context's supervisor, if any, has the last word on the result. If `complete`
        was called, it supplies the result unless the handler raises.
        """
        self._started_after = self._clock.monotonic() - self._claimed_at
        variables.run(current_threads.set, self.threads)
        if self.slot.loan is not None:
            variables.run(slot_loan.set, self.slot.loan)
        if self.span is not None:
            self.span.enter(variables)
        task = start_task(work, name=self.claim.run_id, context=variables)
        self._task = task
        task.add_done_callback(self._on_task_done)
        if not self._is_isolated:
            self._start_timeout()
        try:
            result = await self._result
        except asyncio.CancelledError:  # The actor was canceled, so stop its handler too.
            task.cancel()
            raise
        finally:
            for timer in self._timers:
                timer.cancel()
            if self._hold is not None:
                self._hold.cancel()
        if self._completion is not None and not isinstance(result, BaseException):
            result = await self._completion()
        supervisor = self.supervisor
        return result if supervisor is None else supervisor.conclude(result)

    def child_started(self) -> None:
        """Start the timeout, now that a child process has taken the run."""
        self._started_after = self._clock.monotonic() - self._claimed_at
        self._start_timeout()

    def _start_timeout(self) -> None:
        if self._timeout is not None:
            self._timers.append(self._clock.call_later(self._timeout, partial(self.cancel, CancelReason.TIMEOUT)))

    def cancel(self, reason: CancelReason) -> None:
        """Cancel the handler. If it is already canceled, keep the first reason."""
        if reason is CancelReason.LOST and self.survives_lease:
            return
        if self._task is None or self._result.done():
            return
        if self.ctx.cancel_reason is not None or self._task.done():
            if reason in (CancelReason.TIMEOUT, CancelReason.CANCELED):
                self._outlasts_lease = False
                self._review()
            return
        self.ctx.cancel_reason = reason
        self._outlasts_lease = reason is CancelReason.LOST and (self.has_running_threads or not self.is_cancelable)
        # Shields do not defer a suspension, because the handler requested it and its `await` never returns.
        if self.is_on_loop and reason is not CancelReason.SUSPENDED:
            self._cancellation = Cancellation(self._task)
            self._cancellation.request()
        elif self.is_cancelable:
            self._task.cancel()
        self.call_later(CANCEL_GRACE_SECONDS, self.abandon)
        self.notify(Signal.INTERRUPT)

    def request_cancel(self, *, force: bool) -> None:
        """Cancel the run, through the context's supervisor unless `force` is set."""
        if force and not self._is_forced:  # Every poll repeats the request.
            self._is_forced = True
            # The other runs of a healthy shared call still need their keys.
            if self.is_held or all(member._is_forced for member in self.caller.members):
                self.caller.release()
        if force or self.supervisor is None:
            self.cancel(CancelReason.CANCELED)
        else:
            self.notify(Signal.CANCEL)

    def notify(self, signal: Signal) -> None:
        if (supervisor := self.supervisor) is not None:
            supervisor.notify(signal)

    def call_later(self, seconds: float, callback: Callable[[], object]) -> None:
        """Schedule a callback, unless the handler has ended by then."""
        if not self.is_finished:
            self._timers.append(self._clock.call_later(seconds, callback))

    def now(self) -> datetime:
        """Return the current time according to the store's clock."""
        return self.claim.claimed_at + timedelta(seconds=self._clock.monotonic() - self._claimed_at)

    async def wait_finished(self) -> None:
        """Wait until the handler has ended or has been abandoned."""
        await asyncio.wait({self.caller._result})

    def abandon(self) -> None:
        """Free the handler's slot, and also its run unless the attempt keeps its claim."""
        self._is_overdue = True
        if self._cancellation is not None and not self.is_finished:
            self._cancellation.force()
        self._review()

    def release(self) -> None:
        """Allow the attempt to be settled while its code is still running."""
        self._is_released = True
        self._review()

    def _review(self) -> None:
        """Finish, hold, or abandon the attempt, once its handler has ended or is overdue."""
        task = self._task
        if task is None or self._result.done() or not (task.done() or self._is_overdue):
            return
        keeps_claim = self.keeps_claim  # Read it once, because a thread can return at any time.
        if task.done() and not (self.threads.calls and keeps_claim):
            self._result.set_result(asyncio.CancelledError() if task.cancelled() else task.result())
            return
        awaits_result = keeps_claim and (self._outlasts_lease or self._hold is not None)
        if not (self.is_cancelable or self.threads.calls or awaits_result):
            task.cancel()  # Otherwise, slow middleware could still start the thread.
        if not keeps_claim:
            self._give_up()
        elif self._hold is None:
            self._hold = start_task(self._wait_until_stopped(task))

    async def _wait_until_stopped(self, task: asyncio.Task[CallResult]) -> None:
        logger.warning(
            "Run %s (%s) is still executing after its cancellation. It keeps its claim until its code has stopped.",
            self.claim.run_id,
            self.claim.job,
        )
        with self.slot.loan or nullcontext():
            await asyncio.wait({task})
            await self.threads.wait()
        self._review()

    def _give_up(self) -> None:
        logger.error(
            "Run %s (%s) ignored its cancellation (%s). Abandoning the handler to free its slot.",
            self.claim.run_id,
            self.claim.job,
            self.ctx.cancel_reason,
        )
        self._result.set_result(
            IgnoredCancellation(f"The handler was canceled ({self.ctx.cancel_reason}) but kept running.")
        )

    def _on_task_done(self, task: asyncio.Task[CallResult]) -> None:
        if not self._result.done():
            self._review()
        elif not task.cancelled() and isinstance(error := task.result(), BaseException) and self._is_discarded(error):
            codec.clear_frames(error)

    def _is_discarded(self, error: BaseException) -> bool:
        return self._result.cancelled() or self._result.result() is not error

    def complete(self, confirm: Callable[[], Awaitable[CallResult]]) -> None:
        """Note that the handler commits its own success, which `confirm` verifies later.

        The run may then finish before its handler does, so a lost lease no longer
        cancels the handler.
        """
        self.survives_lease = True
        self._completion = confirm

    def break_cycles(self) -> None:
        """Let reference counting free a settled attempt, sparing the garbage collector.

        Afterward, `ctx` is valid only for callers that hold the context, such as a task
        that has outlived its handler. A supervisor's timers hold only the attempt.
        """
        if self._task is not None and self._task.done() and self.supervisor is None:
            self._task = None
            self.read_log = None
            self.ctx = weakref.proxy(self.ctx)

    async def settlement(self, result: AttemptResult) -> Settlement:
        """Return the settlement for a result, including the run's next state."""
        if self.before_settlement is not None:
            result = await self.before_settlement(result)
        return Settlement(
            claim=self.claim,
            outcome=result.outcome,
            decision=decide(self.counters, result),
            suspension=result.suspension,
            result=result.value,
            error=result.error,
            actor=self.slot.name,
            started_after=self._started_after,
            seconds=self._clock.monotonic() - self._started_at,
            traceparent=None if self.span is None else self.span.traceparent,
            log=None if self.read_log is None else await self.read_log(result),
        )
