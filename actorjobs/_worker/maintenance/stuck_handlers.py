"""Log possibly stuck handlers that occupy all of a queue's slots while runs wait."""

from __future__ import annotations

import logging
import traceback
from collections.abc import Iterator, Mapping, Sequence
from types import FrameType
from typing import Any

from actorjobs._compat.frames import format_thread_stack
from actorjobs._engine.attempt import RunningAttempt
from actorjobs._engine.handler_call import Location
from actorjobs._engine.pool import Pool
from actorjobs._engine.services import Services
from actorjobs._model.wait_graph import WaitGraph
from actorjobs._worker.maintenance.task import MaintenanceTask

logger = logging.getLogger("actorjobs.worker")

CHECK_INTERVAL = 5.0
LONG_SECONDS = 60.0
MAX_LOGGED_HANDLERS = 5
STACK_FRAMES = 8


class StuckHandlerMonitor:
    """A monitor that reports a queue once each time it gets stuck."""

    def __init__(self, services: Services, *, pools: Sequence[Pool], running: Mapping[str, RunningAttempt]) -> None:
        """Create the monitor. `running` holds this process's attempts, by run ID."""
        self._store = services.store
        self._pools = pools
        self._running = running
        self._reported: frozenset[str] = frozenset()
        self.task = MaintenanceTask("stuck handlers", CHECK_INTERVAL, self._check)

    async def _check(self) -> None:
        stuck = self._find_stuck_queues()
        self._reported &= stuck.keys()
        if stuck.keys() <= self._reported:
            return
        queues = await self._store.queues.list()
        is_waiting = any(attempt.is_waiting for attempts in stuck.values() for attempt in attempts)
        graph = await self._store.handler_waits.load() if is_waiting else None
        stuck = self._find_stuck_queues()  # A handler may have finished, or paused in a debugger, during the queries.
        for queue in queues:
            if queue.waiting and queue.name in stuck.keys() - self._reported:
                self._reported |= {queue.name}
                _log_stuck(queue.name, stuck[queue.name], graph)

    def _find_stuck_queues(self) -> dict[str, list[RunningAttempt]]:
        return {pool.queue: attempts for pool in self._pools if (attempts := self._find_stuck(pool))}

    def _find_stuck(self, pool: Pool) -> list[RunningAttempt]:
        """Return the attempts, oldest first, if they have all held slots too long."""
        attempts = [
            attempt
            for attempt in self._running.values()
            if attempt.claim.queue == pool.queue and not attempt.has_lent_slot
        ]
        if not pool.load.is_full or any(attempt.seconds < LONG_SECONDS for attempt in attempts):
            return []
        if any(attempt.call.debugger.has_paused for attempt in attempts):
            return []
        return sorted(attempts, key=lambda attempt: -attempt.seconds)


def _log_stuck(queue: str, attempts: Sequence[RunningAttempt], graph: WaitGraph | None) -> None:
    for attempt in attempts[:MAX_LOGGED_HANDLERS]:
        run_id = attempt.claim.run_id
        wait = f" {graph.describe(run_id)}" if graph is not None and run_id in graph.handlers else ""
        logger.warning(
            "Run %s (%s) has been running for %.0f s, and queue %s has no free slots (%d in use).%s Stack:\n%s",
            run_id,
            attempt.claim.job,
            attempt.seconds,
            queue,
            len(attempts),
            wait,
            _format_stack(attempt),
        )


def _format_stack(attempt: RunningAttempt) -> str:
    call = attempt.call
    if call.task is None or call.is_done:  # A run that was excluded from its chunk has no task.
        return "(finished)"
    if call.location is Location.PROCESS:
        return "(in a child process)"
    thread_ids = [thread.thread_id for thread in list(call.threads.calls) if thread.thread_id is not None]
    stacks = [format_thread_stack(thread_id, STACK_FRAMES) for thread_id in thread_ids]
    if call.location is Location.LOOP or not stacks:  # An async handler may have moved on from a step's thread.
        frames = list(_walk_await_chain(call.task.get_coro()))[-STACK_FRAMES:]
        stacks.insert(0, "".join(traceback.StackSummary.extract((frame, frame.f_lineno) for frame in frames).format()))
    return "\n".join(stacks)


def _walk_await_chain(awaitable: Any) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine's await chain, innermost last."""
    while awaitable is not None:
        frame = getattr(awaitable, "cr_frame", None) or getattr(awaitable, "gi_frame", None)
        if frame is not None:
            yield frame
        awaitable = getattr(awaitable, "cr_await", None) or getattr(awaitable, "gi_yieldfrom", None)
