"""Performs claimed runs: one attempt from its claim to its settlement.

Each attempt has a task of its own, in a fresh copy of the context in which the runtime was opened, so that no context
variable leaks from one run to the next.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import math
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import Context, ContextVar
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Protocol

import orjson
from anyio import CapacityLimiter

from actorjobs import _codec as codec
from actorjobs._codec.encryption import ENCRYPTED, WAITS_FOR_KEY_SECONDS, check_decrypted
from actorjobs._codec.redaction import Mask
from actorjobs._engine.group_commit import BatchWriter
from actorjobs._engine.invoke import RecordedLink, handle, handle_in_child
from actorjobs._engine.outcome import CallResult, RetryBudget, classify, failed
from actorjobs._engine.services import Core
from actorjobs._jobs import Actor, Batch, Definition, JobContext
from actorjobs._jobs.context import AttemptLink
from actorjobs._jobs.dispatch.batch import BatchDispatcher
from actorjobs._jobs.steps.runner import StepLink
from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.lifecycle import AttemptResult, Standing, decide
from actorjobs._model.retry import sole_error
from actorjobs._model.run import (
    Attempt,
    CancelReason,
    ErrorInfo,
    Outcome,
    RunState,
    batch_id_of,
    new_traceparent,
    trace_id_of,
)
from actorjobs._store import Store
from actorjobs._support.clock import LONGEST_SECONDS, Clock, Timer
from actorjobs._tasks import start_task
from actorjobs.errors import (
    ActorJobsError,
    EncryptionKeyMissing,
    IgnoredCancellation,
    PayloadInvalid,
    RestartActor,
    UnknownJob,
)
from actorjobs.telemetry._tracing.tracer import AttemptSpan, Tracer

logger = logging.getLogger("actorjobs.worker")

CANCEL_GRACE_SECONDS = 5.0
"""How long a canceled handler may clean up before its slot is given to the next run."""

LOOK_BACK_SECONDS = 1.0
"""How long an attempt may wait for the list of earlier attempts."""

LARGE_PAYLOAD = 20_000
"""With more characters than this, the secrets of a payload are searched in a thread and not on the event loop."""


@dataclass(slots=True)
class SlotLoan:
    """The slot of one run. It is lent as long as its handler waits for at least one other run. Otherwise parents that
    wait for their children could take all slots of a queue, and the children would never start."""

    lend: Callable[[int], None]
    """`lend(1)` lends a slot, `lend(-1)` takes it back."""
    waits: int = 0
    is_over: bool = False
    """Whether the run is over. Tasks that its handler left behind may still wait."""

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
    """The actor that performs a run: its name, the application's own actor, whether to renew that or all of the queue,
    and the loan of its slot."""

    name: str
    own: Actor | None = None
    is_to_renew: bool = False
    renews_all: bool = False
    loan: SlotLoan | None = None


class RunningAttempt:
    """Calls a handler, cancels it, and gives it up if it goes on after `CANCEL_GRACE_SECONDS`. Knows what the trace and
    the record say about the attempt."""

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
        self.sleeps: AttemptResult | None = None
        """Set when the handler sleeps. Then it does not matter what it returns or raises."""
        self.completed: AttemptResult | None = None
        """What the handler has given to `complete_in`. Then it does not matter what it returns."""
        self._task: asyncio.Task[CallResult] | None = None
        self._end: asyncio.Future[CallResult] = asyncio.get_running_loop().create_future()
        self._timers: list[Timer] = []

    @property
    def seconds(self) -> float:
        """How long it has taken so far."""
        return self._clock.monotonic() - self._began

    @property
    def has_lent_slot(self) -> bool:
        return self.slot.loan is not None and self.slot.loan.waits > 0

    @property
    def coroutine(self) -> Any:
        """What its task runs."""
        return None if self._task is None else self._task.get_coro()

    def prepare(
        self, definition: Definition, *, is_isolated: bool, app: Any, link: AttemptLink, dispatcher: BatchDispatcher
    ) -> JobContext[Any]:
        """Make the handler's context. A function in a thread cannot be canceled, only told. A handler outside the event
        loop is busy until it ends."""
        claim = self.claim
        self.is_cancelable = definition.is_async or is_isolated
        self.is_on_loop = definition.is_async and not is_isolated
        self._is_isolated = is_isolated
        self._survives_lease = definition.on_lease_loss == "continue"
        self._timeout = definition.timeout if claim.timeout is None else claim.timeout
        self.ctx = JobContext(
            run_id=claim.run_id,
            job=claim.job,
            queue=claim.queue,
            attempt=claim.attempt,
            failures=claim.failures,
            max_attempts=claim.max_attempts,
            tenant=claim.tenant,
            traceparent=self.traceparent,
            deadline=None if self._timeout is None else claim.claimed_at + timedelta(seconds=self._timeout),
            app=app,
            _idempotency_key=claim.deduplication_key or claim.run_id,
            _link=link,
            _meta=claim.meta,
            _checkpoint=claim.checkpoint,
            _actor=self.slot.own,
            messages=definition.messages,
            batch=None
            if claim.batch is None
            else Batch(batch_id_of(claim.batch), dispatcher, is_again=claim.attempt > 1 or claim.replay_of is not None),
        )
        return self.ctx

    async def call(self, work: Coroutine[Any, Any, CallResult], variables: Context) -> CallResult:
        """Run the handler in a task of its own, with these context variables. Wait until it ends or is given up."""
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
            return await self._end
        except asyncio.CancelledError:  # the actor was canceled: stop its handler too
            task.cancel()
            raise
        finally:
            for timer in self._timers:
                timer.cancel()

    def child_started(self) -> None:
        """The handler starts only now, because a child process had to take the run."""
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
        if self.is_cancelable:
            self._task.cancel()
        self._timers.append(self._clock.call_later(CANCEL_GRACE_SECONDS, self.abandon))

    def now(self) -> datetime:
        """The time by the store's clock."""
        return self.claim.claimed_at + timedelta(seconds=self._clock.monotonic() - self._claimed)

    def fall_asleep(self, delay: float | None, awaits: tuple[str, ...]) -> None:
        """End the attempt. The run goes on after so many seconds, or when one of these messages comes."""
        delay = LONGEST_SECONDS if delay is None else delay
        self.sleeps = AttemptResult(outcome=Outcome.SNOOZED, delay=delay, awaits=awaits)
        self.cancel(CancelReason.SLEEPING)

    def abandon(self) -> None:
        """Give the handler up. It may go on, but its run and its slot are free for others."""
        if self._end.done():
            return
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
            codec.forget_frames(result)  # the handler was given up before

    def success(self, definition: Definition, value: Any) -> Settlement:
        """What to record if the handler returned this value now. `ResultInvalid`. From then on, the run may be over in
        the record before the handler has ended."""
        self._survives_lease = True
        self.completed = AttemptResult(outcome=Outcome.SUCCEEDED, value=definition.encode_result(value))
        return self.settlement(self.completed)

    def settlement(self, result: AttemptResult) -> Settlement:
        """What to record."""
        claim, ctx, trace_id = self.claim, getattr(self, "ctx", None), None
        standing: Standing = claim
        if ctx is not None and ctx.failures != claim.failures:  # a step that was recorded has set them to 0
            standing = Standing(failures=ctx.failures, max_attempts=claim.max_attempts, losses=claim.losses)
        if self._span is not None and trace_id_of(self.traceparent) != trace_id_of(claim.traceparent):
            trace_id = trace_id_of(self.traceparent)
        return Settlement(
            claim=claim,
            outcome=result.outcome,
            decision=decide(standing, result),
            awaits=result.awaits,
            result=result.value,
            error=result.error,
            actor=self.slot.name,
            started_after=self._started_after,
            seconds=self._clock.monotonic() - self._began,
            span_id=self.traceparent[36:52],
            trace_id=trace_id,
        )


class IsolatedRunner(Protocol):
    """Runs a handler outside this process."""

    async def perform(
        self, definition: Definition, claim: Claim, ctx: JobContext[Any], on_start: Callable[[], None]
    ) -> CallResult: ...


class Executor:
    """Performs the runs of all pools of a process."""

    def __init__(
        self,
        core: Core,
        *,
        settle: Callable[[Settlement], asyncio.Future[RunState | None]],
        writer: BatchWriter,
        app: Any,
        process_pool: IsolatedRunner | None,
        steps: Callable[[RunningAttempt, Core, BatchWriter, Callable[[], None]], StepLink],
    ) -> None:
        """`settle` records the end of an attempt. `process_pool` performs the jobs with `isolation=`. Without one they
        are performed like the others."""
        self._core = core
        self.settle = settle
        self._writer = writer
        self.app = app
        self._process_pool = process_pool
        self._steps = steps
        self._tracer = core.tracer if core.tracer.is_on else None
        self._context = contextvars.copy_context()
        self._loop = asyncio.get_running_loop()
        # The actors limit how many handlers run. A thread that ignores its cancellation must not use up a token.
        self._threads = CapacityLimiter(math.inf)
        self.running: dict[str, RunningAttempt] = {}
        """By run id."""

    async def perform(self, claim: Claim, slot: Slot) -> Settlement:
        """Perform one attempt and return what to record. Its run stays in `running` until that is recorded."""
        core, claimed = self._core, self._core.clock.monotonic()
        span = None if self._tracer is None else await self._start_span(self._tracer, claim, slot)
        attempt = RunningAttempt(claim=claim, slot=slot, span=span, claimed=claimed, clock=core.clock)
        try:
            if claim.payload.startswith(ENCRYPTED) or claim.checkpoint or claim.constructor_args or claim.meta:
                check_decrypted(claim.payload, claim.checkpoint, claim.constructor_args, claim.meta)
            definition = core.registry.jobs[claim.job]
            pool = None if definition.isolation is None else self._process_pool
            lost, success = partial(self.cancel, claim.run_id, CancelReason.LOST), partial(attempt.success, definition)
            link = RecordedLink(
                claim=claim,
                store=core.store,
                loop=self._loop,
                lost=lost,
                success=success,
                steps=partial(self._steps, attempt, core, self._writer, lost),
                save=self._writer.notes.put,
            )
            ctx = attempt.prepare(
                definition, is_isolated=pool is not None, app=self.app, link=link, dispatcher=core.dispatcher
            )
            if claim.batch is None and claim.replay_of is not None:  # it counts in no batch, but may read that
                with suppress(ActorJobsError):
                    batch = await core.store.batches.of_replayed(claim.replay_of)
                    ctx.batch = None if batch is None else Batch(batch_id_of(batch), core.dispatcher)
            if pool is None:
                bound = definition.decode_payload(claim.payload, claim.constructor_args, version=claim.version)
                work = handle(
                    definition,
                    bound,
                    claim.constructor_args,
                    ctx,
                    dispatcher=core.dispatcher,
                    threads=self._threads,
                    middleware=core.hooks.middleware,
                )
            else:  # which validates the payload itself
                perform = partial(pool.perform, definition, claim, ctx, attempt.child_started)
                work = handle_in_child(
                    perform, definition, ctx, dispatcher=core.dispatcher, middleware=core.hooks.middleware
                )
            if claim.run_id in self.running:
                lost()  # to a rescue, and claimed again: the earlier attempt is out of date
            self.running[claim.run_id] = attempt
            core.events.started(claim)
            result = await attempt.call(work, self._context.copy())
            if attempt.sleeps is not None and ctx.cancel_reason is CancelReason.SLEEPING:
                result = attempt.sleeps
            elif isinstance(result, BaseException):
                result = await self._classified(result, attempt, definition)
            elif attempt.completed is not None:
                result = attempt.completed
        except (UnknownJob, PayloadInvalid) as error:  # this version of the job does not take the payload
            result = failed(error)
        except EncryptionKeyMissing as error:  # during a deploy, other workers may have it
            logger.error("run %s (%s) is put off: %s", claim.run_id, claim.job, error)
            result = replace(failed(error), outcome=Outcome.SNOOZED, delay=WAITS_FOR_KEY_SECONDS)
        except Exception as error:
            # A bug of ours, or a damaged row. It must end the run: if it were released, it would come back for ever.
            logger.exception("run %s (%s) cannot be performed", claim.run_id, claim.job)
            result = failed(error)
        if result.error is not None:
            result = replace(result, error=await self._without_secrets(claim, result.error))
        settlement = attempt.settlement(result)
        if span is not None:
            span.end(settlement)
        return settlement

    async def _classified(self, error: BaseException, attempt: RunningAttempt, definition: Definition) -> AttemptResult:
        """How the attempt ended, given the error that its handler raised."""
        claim, slot, retry = attempt.claim, attempt.slot, definition.retry
        slot.renews_all = isinstance(sole_error(error), RestartActor)
        # It was interrupted while it used its actor, whose connection may still get the answer.
        slot.is_to_renew = slot.renews_all or (slot.own is not None and attempt.ctx.cancel_reason is not None)
        if claim.retry is not None:
            retry = retry.overridden_by(orjson.loads(claim.retry))
        budget = RetryBudget(
            retry=retry,
            own_delay=lambda failures, error: definition.backoff_override(failures, error, claim.constructor_args),
            random=self._core.random.random,
            failures=attempt.ctx.failures,
            elapsed=(attempt.now() - (attempt.ctx.moved_at or claim.inserted_at)).total_seconds(),
            may_restart_actor=slot.renews_all and not await has_restarted_actor(self._core.store, claim),
        )
        return attempt.ctx.without_step_secrets(classify(error, attempt.ctx.cancel_reason, budget))

    async def _without_secrets(self, claim: Claim, error: ErrorInfo) -> ErrorInfo:
        """The error as it goes to the record, the log and the trace: it may quote what the run was given."""

        def work() -> ErrorInfo:
            names, contents = frozenset[str](), list[Any]()
            with suppress(UnknownJob, PayloadInvalid):  # the error says so
                names = self._core.registry.jobs[claim.job].hidden_fields
                contents = [codec.decode(text) for text in (claim.payload, claim.constructor_args) if text]
            return Mask(names, *contents).recorded(error)

        return work() if len(claim.payload) < LARGE_PAYLOAD else await asyncio.to_thread(work)

    async def _start_span(self, tracer: Tracer, claim: Claim, slot: Slot) -> AttemptSpan | None:
        try:
            previous = await attempt_before(self._core.store, claim)
            return tracer.attempt(claim, actor=slot.name, previous=previous)
        except Exception:  # a damaged row: the attempt itself finds that too, and ends the run
            logger.exception("run %s (%s) cannot be traced", claim.run_id, claim.job)
            return None

    def cancel(self, run_id: str, reason: CancelReason) -> None:
        """Ask the handler of this run to end, if it runs here."""
        if run_id in self.running:
            self.running[run_id].cancel(reason)

    def cancel_all(self, reason: CancelReason) -> None:
        for attempt in list(self.running.values()):
            attempt.cancel(reason)

    def abandon_all(self, reason: CancelReason) -> None:
        """Give up the handlers that ignored their cancellation."""
        for attempt in list(self.running.values()):
            if attempt.ctx.cancel_reason is not None or reason is not CancelReason.LOST:
                attempt.abandon()


async def attempt_before(store: Store, claim: Claim) -> Attempt | None:
    """The attempt that a span links to. None if there was none, or if the store does not answer in time."""
    return next(iter(await _attempts_before(store, claim)), None)


async def has_restarted_actor(store: Store, claim: Claim) -> bool:
    """Whether the attempt before was interrupted by an error, as by `RestartActor`. Leaves out those that never began.
    False if the store does not answer in time."""
    before = await _attempts_before(store, claim)
    began = (one for one in before if one.outcome is not Outcome.INTERRUPTED or one.error is not None)
    last = next(began, None)
    return last is not None and last.outcome is Outcome.INTERRUPTED


async def _attempts_before(store: Store, claim: Claim) -> Sequence[Attempt]:
    """Newest first."""
    if claim.attempt > 1:
        with suppress(ActorJobsError, TimeoutError):
            async with asyncio.timeout(LOOK_BACK_SECONDS):
                known = await store.runs.attempts(claim.run_id)
                return [one for one in reversed(known) if one.number < claim.attempt]
    return ()
