"""One running attempt, and the slot that it occupies.

An attempt turns a claim into a settlement. The executor creates it, configures it for its
job, gives it a context, calls `run`, and passes the classified result to `settlement`.
The settlement carries the claim's attempt number, so the store ignores it if the run has
been rescued in the meantime.

The call of the handler has its own lifetime, because an abandoned handler outlives its
attempt, and the attempts of a chunk share one call. See `handler_call` for its states,
and for the effects of a timeout or a cancellation.
"""

from __future__ import annotations

import weakref
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import nullcontext
from contextvars import Context
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from actorjobs._engine.handler_call import HandlerCall, Location
from actorjobs._engine.occupant import Occupant, current_occupant
from actorjobs._engine.outcome import CallResult, is_result_dropped
from actorjobs._jobs.actor import Actor
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.handler.context import JobContext, Signal, Supervisor, get_internals
from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.lifecycle import AttemptCounters, AttemptResult, decide
from actorjobs._model.run import CancelReason, new_traceparent
from actorjobs._support.clock import Clock
from actorjobs._support.threads import SerialExecutor
from actorjobs.telemetry._tracing.tracer import AttemptSpan

_NO_LOAN = nullcontext()


@dataclass(slots=True)
class Slot:
    """The actor that performs an attempt, and whether it must be replaced afterward."""

    name: str
    actor: Actor | None = None
    """The application's actor, if the queue has one."""
    is_isolated: bool = False
    """Whether `actor` is a proxy for an actor in a child process."""
    thread: SerialExecutor | None = None
    """The thread for `def` handlers, if the actor has a plain hook."""
    needs_restart: bool = False
    restarts_pool: bool = False
    occupant: Occupant | None = None


class RunningAttempt:
    """One attempt of a run, from its claim to its settlement."""

    ctx: JobContext[Any]
    """The job context, which is set before the handler starts."""
    members: Sequence[RunningAttempt] = ()
    """The attempts that share this attempt's call, if it performs a chunk."""
    advanced: frozenset[str] = frozenset()
    """The sources of the attempt's new progress. See `record_progress`."""
    has_dropped_result = False
    """Whether the handler returned a value after `complete_in` had stored `None`."""
    recorded_timeout: float | None = None
    """The value of `Settlement.timeout`. A durable job applies it to each step instead of the call."""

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
        self._occupant = slot.occupant  # The slot gets another before this attempt has settled.
        self.call = HandlerCall(claim, _NO_LOAN if slot.occupant is None else slot.occupant.loan, clock)
        if span is not None and span.traceparent:
            traceparent = span.traceparent
        else:
            traceparent = claim.current_traceparent or new_traceparent()
        self.traceparent = traceparent
        """The context for outgoing calls. An attempt without a span passes on the run's."""
        self.read_log: Callable[[AttemptResult], Awaitable[str | None]] | None = None
        """The source of `Settlement.log`, which the `ContextFactory` may set."""
        self.before_settlement: list[Callable[[AttemptResult], Awaitable[AttemptResult]]] = []
        """The hooks that finish the context's pending writes. Each can replace the result."""
        self.survives_lease = False
        """Whether the handler may continue after the worker has lost its lease."""
        self.span = span
        self._clock = clock
        self._claimed_at = claimed_at
        self._started_at = clock.monotonic()
        self._started_after = 0.0
        self._completion: Callable[[], Awaitable[CallResult]] | None = None

    @property
    def seconds(self) -> float:
        """The duration of the attempt so far."""
        return self._clock.monotonic() - self._started_at

    @property
    def has_lent_slot(self) -> bool:
        return self._occupant is not None and self._occupant.has_lent_slot

    @property
    def is_waiting(self) -> bool:
        """Whether the handler is waiting for another run or a batch."""
        return self._occupant is not None and bool(self._occupant.awaited)

    @property
    def is_completing(self) -> bool:
        """Whether `complete` has been called."""
        return self._completion is not None

    @property
    def supervisor(self) -> Supervisor | None:
        return get_internals(self.ctx).supervisor

    @property
    def other_secrets(self) -> frozenset[str]:
        """The secrets of other runs that the handler has seen, for redaction."""
        return frozenset()

    @property
    def deadline(self) -> datetime | None:
        """The time at which the attempt times out, according to the store's clock."""
        if self.call.timeout is None:
            return None
        return self.claim.claimed_at + timedelta(seconds=self.call.timeout)

    def configure(self, definition: Definition, *, isolated: bool, on_lease_loss: str) -> None:
        """Apply the job's timeout and cancellation rules.

        `on_lease_loss` is the default for a job without its own.
        """
        if isolated:
            self.call.location = Location.PROCESS
        elif definition.is_async:
            self.call.location = Location.LOOP
        else:
            self.call.location = Location.THREAD

        if not definition.is_durable:  # Its supervisor applies the timeout to each step.
            self.call.timeout = definition.timeout_for(self.claim)

        if definition.on_lease_loss is not None:
            on_lease_loss = definition.on_lease_loss
        self.survives_lease = on_lease_loss == "continue"

    async def run(self, work: Coroutine[Any, Any, CallResult], variables: Context) -> CallResult:
        """Call the handler, and return its result or its error.

        The context's supervisor, if any, has the last word on the result. If `complete`
        was called, it supplies the result unless the handler raises.
        """
        self._started_after = self._clock.monotonic() - self._claimed_at
        variables.run(current_occupant.set, self._occupant)
        if self.span is not None:
            self.span.enter(variables)

        result = await self.call.run(work, self.ctx, variables)

        if self._completion is not None and not isinstance(result, BaseException):
            confirmed = await self._completion()
            self.has_dropped_result = is_result_dropped(result, confirmed)
            result = confirmed
        supervisor = self.supervisor
        if supervisor is not None:
            return supervisor.conclude(result)
        return result

    def child_started(self) -> None:
        """Start the timeout, now that a child process has taken the run."""
        self._started_after = self._clock.monotonic() - self._claimed_at
        self.call.start_timeout()

    def cancel(self, reason: CancelReason) -> None:
        """Cancel the handler, unless the reason is a lost lease that it may survive."""
        if reason is CancelReason.LOST and self.survives_lease:
            return
        self.call.cancel(reason)

    def request_cancel(self, *, force: bool) -> None:
        """Cancel the run, through the context's supervisor unless `force` is set."""
        if force:
            self._force_cancel()
        elif self.supervisor is None:
            self.cancel(CancelReason.CANCELED)
        else:
            self.notify(Signal.CANCEL)

    def _force_cancel(self) -> None:
        self.call.stop_keeping_claim()
        self.cancel(CancelReason.CANCELED)

    def notify(self, signal: Signal) -> None:
        supervisor = self.supervisor
        if supervisor is not None:
            supervisor.notify(signal)

    def now(self) -> datetime:
        """Return the current time according to the store's clock."""
        return self.claim.claimed_at + timedelta(seconds=self._clock.monotonic() - self._claimed_at)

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
        task = self.call.task
        if task is not None and task.done() and self.supervisor is None:
            self.call.break_cycles()
            self.read_log = None
            self.before_settlement.clear()
            self.ctx = weakref.proxy(self.ctx)

    async def settlement(self, result: AttemptResult) -> Settlement:
        """Return the settlement for a result, including the run's next state."""
        for hook in self.before_settlement:
            result = await hook(result)
        return Settlement(
            claim=self.claim,
            outcome=result.outcome,
            decision=decide(self.counters, result),
            timeout=self.recorded_timeout,
            suspension=result.suspension,
            result=result.value,
            error=result.error,
            is_transient=result.is_transient,
            actor=self.slot.name,
            started_after=self._started_after,
            seconds=self._clock.monotonic() - self._started_at,
            traceparent=None if self.span is None else self.span.traceparent,
            log=None if self.read_log is None else await self.read_log(result),
        )
