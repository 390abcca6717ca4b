"""Performs claimed runs: one attempt from its claim to its settlement.

Each attempt has a task of its own, in a fresh copy of the context in which the runtime was opened, so that no context
variable leaks from one run to the next.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import orjson

from actorjobs import _codec as codec
from actorjobs._codec.encryption import MISSING_KEY_DELAY, check_decrypted
from actorjobs._codec.redaction import Redactor
from actorjobs._engine.attempt import RunningAttempt, Slot
from actorjobs._engine.extensions import ContextFactory, Runner
from actorjobs._engine.invoke import InProcessRunner
from actorjobs._engine.outcome import RetryBudget, classify, failed
from actorjobs._engine.services import Services
from actorjobs._jobs.context import ContextInternals
from actorjobs._jobs.definition import Definition
from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.retry import sole_error
from actorjobs._model.run import Attempt, CancelReason, ErrorInfo, Outcome, RunState
from actorjobs._store import Store
from actorjobs.errors import ActorJobsError, EncryptionKeyMissing, PayloadInvalid, RestartActor, UnknownJob
from actorjobs.telemetry._tracing.tracer import AttemptSpan, Tracer

logger = logging.getLogger("actorjobs.worker")

LOOK_BACK_SECONDS = 1.0
"""The timeout for reading the earlier attempts of a run."""

LARGE_PAYLOAD = 20_000
"""With more characters than this, the secrets of a payload are searched in a thread and not on the event loop."""


class Executor:
    """Performs the runs of all pools in a process."""

    def __init__(
        self,
        core: Services,
        *,
        settle: Callable[[Settlement], asyncio.Future[RunState | None]],
        new_context: ContextFactory,
        isolated_runner: Runner | None,
    ) -> None:
        """Create an executor.

        Args:
            core: The services of the runtime.
            settle: Records the end of an attempt.
            new_context: Builds the context that a handler receives.
            isolated_runner: Runs the jobs that set `isolation=`. Without it, they run
                in this process.
        """
        self._context = core
        self.settle = settle
        self._new_context = new_context
        self._runner: Runner = InProcessRunner(core)
        self._isolated_runner = isolated_runner or self._runner
        self._tracer = core.tracer if core.tracer.is_on else None
        self._variables = contextvars.copy_context()
        self.running: dict[str, RunningAttempt] = {}
        """The attempts that are running or being settled, by run ID."""

    async def perform(self, claim: Claim, slot: Slot) -> Settlement:
        """Perform one attempt and return its settlement.

        The attempt stays in `running` until the pool has recorded the settlement.
        """
        clock = self._context.clock
        claimed = clock.monotonic()
        span = None if self._tracer is None else await self._start_span(self._tracer, claim, slot)
        attempt = RunningAttempt(claim=claim, slot=slot, span=span, claimed=claimed, clock=clock)
        try:
            definition, runner = await self._prepare(attempt)
            work = runner.run(attempt, definition)
            self._register(attempt)
            result = await attempt.call(work, self._variables.copy())
            if isinstance(result, BaseException):
                result = await self._classify(result, attempt, definition)
        except Exception as error:
            result = _cannot_perform(claim, error)
        if result.error is not None:
            result = replace(result, error=await self._redact(claim, result.error))
        settlement = attempt.settlement(result)
        if span is not None:
            span.end(settlement)
        return settlement

    async def _prepare(self, attempt: RunningAttempt) -> tuple[Definition, Runner]:
        """Look up the job, select its runner and give the attempt its context.

        Raises:
            EncryptionKeyMissing: The store could not decrypt the claim.
            UnknownJob: The job is not registered.
        """
        claim = attempt.claim
        check_decrypted(claim.payload, claim.checkpoint, claim.constructor_args, claim.meta)
        definition = self._context.registry.jobs[claim.job]
        runner = self._runner if definition.isolation is None else self._isolated_runner
        attempt.configure(definition, isolated=runner.is_isolated)
        attempt.ctx = await self._new_context(attempt, definition)
        return definition, runner

    def _register(self, attempt: RunningAttempt) -> None:
        run_id = attempt.claim.run_id
        if run_id in self.running:
            # The run was rescued and claimed again, so the earlier attempt is stale.
            self.running[run_id].cancel(CancelReason.LOST)
        self.running[run_id] = attempt
        self._context.events.started(attempt.claim)

    async def _classify(self, error: BaseException, attempt: RunningAttempt, definition: Definition) -> AttemptResult:
        """Turn the error that the handler raised into the result of the attempt."""
        internals = ContextInternals(attempt.ctx)
        claim, slot, retry = attempt.claim, attempt.slot, definition.retry
        slot.restarts_pool = isinstance(sole_error(error), RestartActor)
        # It was interrupted while it used its actor, whose connection may still get the answer.
        slot.needs_restart = slot.restarts_pool or (slot.own is not None and attempt.ctx.cancel_reason is not None)
        if claim.retry is not None:
            retry = retry.overridden_by(orjson.loads(claim.retry))
        budget = RetryBudget(
            retry=retry,
            own_delay=lambda failures, error: definition.backoff_override(failures, error, claim.constructor_args),
            random=self._context.random.random,
            failures=attempt.ctx.failures,
            elapsed=(attempt.now() - (internals.last_progress_at or claim.inserted_at)).total_seconds(),
            may_restart_actor=slot.restarts_pool and not await has_restarted_actor(self._context.store, claim),
        )
        return internals.redact(classify(error, attempt.ctx.cancel_reason, budget))

    async def _redact(self, claim: Claim, error: ErrorInfo) -> ErrorInfo:
        """Redact the payload's secrets, which the error may quote."""

        def work() -> ErrorInfo:
            names, contents = frozenset[str](), list[Any]()
            with suppress(UnknownJob, PayloadInvalid):  # the error says so
                names = self._context.registry.jobs[claim.job].hidden_fields
                contents = [codec.decode(text) for text in (claim.payload, claim.constructor_args) if text]
            return Redactor(names, *contents).recorded_error(error)

        return work() if len(claim.payload) < LARGE_PAYLOAD else await asyncio.to_thread(work)

    async def _start_span(self, tracer: Tracer, claim: Claim, slot: Slot) -> AttemptSpan | None:
        try:
            previous = await previous_attempt(self._context.store, claim)
            return tracer.attempt(claim, actor=slot.name, previous=previous)
        except Exception:  # a corrupt row, which will also fail the attempt itself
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


def _cannot_perform(claim: Claim, error: Exception) -> AttemptResult:
    """Return the result of an attempt that failed outside its handler."""
    if isinstance(error, EncryptionKeyMissing):  # during a deploy, other workers may have the key
        logger.error("run %s (%s) is put off: %s", claim.run_id, claim.job, error)
        return replace(failed(error), outcome=Outcome.SNOOZED, delay=MISSING_KEY_DELAY)
    if not isinstance(error, UnknownJob | PayloadInvalid):
        # An internal error or a corrupt row. Fail the run: releasing it would retry forever.
        logger.error("run %s (%s) cannot be performed", claim.run_id, claim.job, exc_info=error)
    return failed(error)


async def previous_attempt(store: Store, claim: Claim) -> Attempt | None:
    """Return the previous attempt, or `None` if there is none or the store is unavailable."""
    return next(iter(await _attempts_before(store, claim)), None)


async def has_restarted_actor(store: Store, claim: Claim) -> bool:
    """Return whether the last attempt that started ended with `RestartActor`.

    Return `False` if the store is unavailable.
    """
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
