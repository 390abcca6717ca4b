"""Names the handlers that hold all slots of a queue for long while other runs wait. They may hang."""

from __future__ import annotations

import logging
import traceback
from collections.abc import Iterator, Mapping, Sequence
from types import FrameType
from typing import Any

from actorjobs._engine.attempt import RunningAttempt
from actorjobs._engine.invoke import frames_in_thread
from actorjobs._engine.pool import Pool
from actorjobs._engine.services import Services
from actorjobs._worker.maintenance.task import MaintenanceTask

logger = logging.getLogger("actorjobs.worker")

CHECK_INTERVAL = 5.0
LONG_SECONDS = 60.0
MOST_NAMED = 5
STACK_FRAMES = 8


class StuckHandlerMonitor:
    """Logs each queue once, until one of its slots was free again."""

    def __init__(self, core: Services, *, pools: Sequence[Pool], running: Mapping[str, RunningAttempt]) -> None:
        """`running` are the attempts of this process by run id."""
        self._store = core.store
        self._pools = pools
        self._running = running
        self._named = frozenset[str]()

    @property
    def task(self) -> MaintenanceTask:
        return MaintenanceTask(name="slots", interval=CHECK_INTERVAL, run=self._check)

    async def _check(self) -> None:
        held = {pool.queue: holders for pool in self._pools if (holders := self._holders(pool))}
        self._named &= held.keys()
        if held.keys() <= self._named:
            return
        for queue in await self._store.queues.list():
            if queue.waiting and queue.name in held.keys() - self._named:
                self._named |= {queue.name}
                _name(queue.name, held[queue.name])

    def _holders(self, pool: Pool) -> list[RunningAttempt]:
        """The handlers that have all slots for long, the oldest first."""
        attempts = [one for one in self._running.values() if one.claim.queue == pool.queue and not one.has_lent_slot]
        if not pool.load.is_full or any(one.seconds < LONG_SECONDS for one in attempts):
            return []
        return sorted(attempts, key=lambda one: -one.seconds)


def _name(queue: str, holders: Sequence[RunningAttempt]) -> None:
    for one in holders[:MOST_NAMED]:
        logger.warning(
            "run %s (%s) has been running for %.0f s, and queue %s has no free slot (%d taken). Stack:\n%s",
            one.claim.run_id,
            one.claim.job,
            one.seconds,
            queue,
            len(holders),
            _stack_of(one),
        )


def _stack_of(attempt: RunningAttempt) -> str:
    if attempt.is_cancelable and not attempt.is_on_loop:
        return "(in a child process)"
    frames = frames_in_thread(attempt.ctx) or [*_awaiting(attempt.coroutine)]
    summary = traceback.StackSummary.extract((frame, frame.f_lineno) for frame in frames[-STACK_FRAMES:])
    return "".join(summary.format())


def _awaiting(work: Any) -> Iterator[FrameType]:
    """The frames of a suspended coroutine and of those that it waits for, the innermost last."""
    while work is not None:
        frame = getattr(work, "cr_frame", None) or getattr(work, "gi_frame", None)
        if frame is not None:
            yield frame
        work = getattr(work, "cr_await", None) or getattr(work, "gi_yieldfrom", None)
