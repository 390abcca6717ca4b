"""The steps of a running attempt, in the record of its run."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

from actorjobs._engine.group_commit import BatchWriter
from actorjobs._engine.services import Core
from actorjobs._jobs.steps.names import RUN_WAIT, run_waited_for
from actorjobs._model.run import Run, StepRecord
from actorjobs._model.transaction import Transaction

if TYPE_CHECKING:
    from datetime import datetime

    from actorjobs._engine.executor import RunningAttempt


class RecordedSteps:
    """Writes steps in groups with those of other runs, fenced by the attempt."""

    def __init__(self, attempt: RunningAttempt, core: Core, writer: BatchWriter, lost: Callable[[], None]) -> None:
        """`lost` is called when another attempt owns the run."""
        self._attempt = attempt
        self.lost = lost
        self._store = core.store
        self._guard = core.guard
        self._clock = core.clock
        self._tracer = core.tracer
        self._writer = writer
        self._fence = attempt.claim.fence
        self.is_replay = attempt.claim.replay_of is not None
        self._message: asyncio.Future[None] | None = None
        """Done when this process has sent the run a message that the last load may have missed."""

    @property
    def is_cancelable(self) -> bool:
        return self._attempt.is_cancelable

    async def load_steps(self) -> Mapping[str, StepRecord]:
        """All steps of the run by name."""
        self._message = self._writer.next_message(self._fence.run_id)
        return await self._writer.step_loads.put(self._fence.run_id)

    async def save_step(self, step: StepRecord) -> bool:
        """Record it. The attempts of a run count for each step. See `store.steps.save`.

        `PolicyDenied` if it waits for a run that the handler may not read."""
        if self._guard.is_on and step.name.startswith(RUN_WAIT) and step.result is None and step.error is None:
            for run in await self._store.runs.get_each([run_waited_for(step.name)]):
                if isinstance(run, Run):
                    await self._guard.run("read", run)
        if step.at is None:
            self._attempt.ctx.failures = 0
        return await self._writer.steps.put((self._fence, step))

    async def save_step_in(self, step: StepRecord, tx: Transaction) -> bool:
        return await self._store.steps.save_in(self._fence, step, tx)

    async def has_run(self, run_id: str) -> bool:
        return run_id in await self._store.runs.states([run_id])

    def span(self, name: str) -> AbstractContextManager[object]:
        return self._tracer.step(name) if self._tracer.is_on else nullcontext()

    def now(self) -> datetime:
        return self._attempt.now()

    async def pause(self, seconds: float) -> None:
        """A message that this process sends to the run ends the pause."""
        over: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        timer = self._clock.call_later(seconds, over.cancel)
        try:
            await asyncio.wait({over, self._message or over}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            timer.cancel()
        self._message = self._writer.next_message(self._fence.run_id)  # a branch that only sleeps does not load

    def fall_asleep(self, delay: float | None, awaits: tuple[str, ...]) -> None:
        self._attempt.fall_asleep(delay, awaits)
