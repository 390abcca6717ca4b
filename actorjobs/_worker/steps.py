"""Record the steps of running attempts and deliver messages to runs."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime
from weakref import WeakValueDictionary

from actorjobs._engine.attempt import RunningAttempt
from actorjobs._engine.group_commit import LOCKED_SECONDS, GroupCommit, GroupCommitWriter, RetryItem
from actorjobs._engine.services import Services
from actorjobs._jobs.steps.names import RUN_WAIT, awaited_run_id
from actorjobs._model.claims import Fence, NextAttempt
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import CancelReason, Outcome, Run, StepRecord
from actorjobs._model.transaction import Transaction
from actorjobs._store import Store
from actorjobs._store.workflows.steps import Message
from actorjobs._support.clock import MAX_DURATION
from actorjobs.errors import StoreUnavailable


class StepWriter:
    """The group commits for the steps and messages of one process."""

    def __init__(self, store: Store, writer: GroupCommitWriter) -> None:
        self._store = store
        self._writer = writer
        self.saves = GroupCommit[tuple[Fence, StepRecord], bool]("steps", self._save)
        """See `store.steps.save`."""
        self.loads = GroupCommit[str, Mapping[str, StepRecord]]("step loads", store.steps.list_for_runs)
        """The grouped reads of the steps of resumed runs."""
        self.messages = GroupCommit[Message, NextAttempt | None]("messages", self._send, LOCKED_SECONDS)
        """See `store.steps.send`."""
        self._next_messages: WeakValueDictionary[str, asyncio.Future[None]] = WeakValueDictionary()
        writer.register(self.saves, self.loads, self.messages)

    def next_message(self, run_id: str) -> asyncio.Future[None]:
        """Return a future for the next message that this process sends to the run."""
        return self._next_messages.setdefault(run_id, asyncio.get_running_loop().create_future())

    async def _send(self, messages: Sequence[Message]) -> Sequence[NextAttempt | Exception | None]:
        results = await self._store.steps.send(messages)
        for message, result in zip(messages, results, strict=True):
            if result is None:
                awaited = self._next_messages.pop(message.run_id, None)
                if awaited:
                    awaited.set_result(None)
        return results

    async def _save(self, steps: Sequence[tuple[Fence, StepRecord]]) -> Sequence[bool | Exception]:
        try:
            return await self._store.steps.save(steps)
        except StoreUnavailable as error:
            # Keep trying, because the step has already run and would be repeated if it were not recorded.
            return [error if self._writer.is_abandoned else RetryItem()] * len(steps)


class StoredSteps:
    """The step backend of one attempt, which uses group commits and a fencing token."""

    def __init__(self, attempt: RunningAttempt, services: Services, writer: StepWriter) -> None:
        self._attempt = attempt
        self._store = services.store
        self._guard = services.guard
        self._clock = services.clock
        self._tracer = services.tracer
        self._writer = writer
        self._fence = attempt.claim.fence
        self.is_replay = attempt.claim.replay_of is not None
        self._message: asyncio.Future[None] | None = None
        """A future for a message that this process sends after the last load."""

    @property
    def is_cancelable(self) -> bool:
        return self._attempt.is_cancelable

    async def load_steps(self) -> Mapping[str, StepRecord]:
        """Return all steps of the run, by name."""
        self._message = self._writer.next_message(self._fence.run_id)
        return await self._writer.loads.put(self._fence.run_id)

    async def save_step(self, step: StepRecord) -> bool:
        """Record a step. See `store.steps.save`.

        The attempt limit applies per step, so finishing a step resets the failure
        count.

        Raises:
            PolicyDenied: The step waits for a run that the handler may not read.
        """
        if self._guard.is_enabled and step.name.startswith(RUN_WAIT) and step.result is None and step.error is None:
            for run in await self._store.runs.get_each([awaited_run_id(step.name)]):
                if isinstance(run, Run):
                    await self._guard.run("read", run)
        if step.at is None:
            self._attempt.ctx.failures = 0
        return await self._writer.saves.put((self._fence, step))

    async def save_step_in(self, step: StepRecord, tx: Transaction) -> bool:
        return await self._store.steps.save_in(self._fence, step, tx)

    async def has_run(self, run_id: str) -> bool:
        return run_id in await self._store.runs.states([run_id])

    def span(self, name: str) -> AbstractContextManager[object]:
        return self._tracer.step(name) if self._tracer.is_on else nullcontext()

    def now(self) -> datetime:
        return self._attempt.now()

    async def pause(self, seconds: float) -> None:
        """Sleep for `seconds`, or until this process sends the run a message."""
        timeout: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        timer = self._clock.call_later(seconds, timeout.cancel)
        try:
            await asyncio.wait({timeout, self._message or timeout}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            timer.cancel()
        # Renew the future here too, because a branch that only sleeps never calls `load_steps`.
        self._message = self._writer.next_message(self._fence.run_id)

    def suspend(self, delay: float | None, awaits: tuple[str, ...]) -> None:
        """Suspend the run until `delay` seconds pass or an awaited message arrives."""
        delay = MAX_DURATION if delay is None else delay
        self._attempt.suspend(AttemptResult(outcome=Outcome.SUSPENDED, delay=delay, awaits=awaits))

    def lost(self) -> None:
        """Cancel the handler, because another attempt owns the run."""
        self._attempt.cancel(CancelReason.LOST)
