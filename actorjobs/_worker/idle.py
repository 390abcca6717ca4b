"""Tells when a runtime has nothing to do. A virtual clock waits for that before it moves on."""

from __future__ import annotations

import asyncio

from actorjobs._engine.group_commit import GroupCommitWriter
from actorjobs._jobs.context import ContextInternals
from actorjobs._worker.dependencies import DependencyResolver
from actorjobs._worker.worker import Worker

STALLED_SECONDS = 0.05
"""How long a handler on the event loop may wait before a virtual clock moves on: it probably waits for that clock."""

BUSY_SECONDS = 5.0
"""The same for a handler in a thread or a child process, which probably computes."""

POLL_INTERVAL = 0.0005
LONGEST_LOOK_SECONDS = 0.001
"""A look at a handler that waits counts for no more. On a busy machine it takes longer, and so does all else."""
CALM_TURNS = 8
"""Turns of the event loop without any work: one task may be about to wake the next."""


class IdleCheck:
    """Looks at what is claimed, performed and written."""

    def __init__(self, worker: Worker, *, writer: GroupCommitWriter, resolver: DependencyResolver) -> None:
        self._store = worker.core.store
        self._writer = writer
        self._resolver = resolver
        self._worker = worker
        self._loop = asyncio.get_running_loop()
        self._has_news = False

    def mark_dirty(self) -> None:
        """Look again: a run has expired, a schedule ticks, or an operator has changed something."""
        self._has_news = True

    @property
    def is_idle(self) -> bool:
        """True when nothing is performed or written, and the last look for due runs found none."""
        return self._is_quiet() and not self._has_runs()

    async def wait(self, is_after_test: bool) -> None:
        """Return once all due work is done, or only handlers that wait are left."""
        if is_after_test or self._has_news:
            self._has_news = False
            await self._worker.maintenance.catch_up(self.mark_dirty)
            # A claim skips locked runs, and on a virtual clock no later poll would find them.
            self._worker.core.notifier.wake()
        calm, stalled = 0, 0.0
        while calm < CALM_TURNS:
            await asyncio.sleep(0)
            if self._is_moving():
                await self._writer.drained()
                calm, stalled = 0, 0.0
                await asyncio.sleep(0 if self._is_quiet() else POLL_INTERVAL)
            elif self._has_runs() and stalled < self._patience():
                calm, began = 0, self._loop.time()
                await asyncio.sleep(POLL_INTERVAL)
                stalled += min(self._loop.time() - began, LONGEST_LOOK_SECONDS)
            else:
                calm += 1

    def _is_moving(self) -> bool:
        worker, is_quiet = self._worker, self._is_quiet() and self._store.is_idle
        return not is_quiet or worker.maintenance.is_busy or any(pool.is_starting for pool in worker.pools)

    def _is_quiet(self) -> bool:
        return self._writer.is_idle and self._resolver.is_idle

    def _has_runs(self) -> bool:
        return any(not pool.is_idle for pool in self._worker.pools)

    def _patience(self) -> float:
        running = self._worker.executor.running.values()
        in_threads = (not attempt.is_on_loop or ContextInternals(attempt.ctx).has_busy_threads for attempt in running)
        return BUSY_SECONDS if any(in_threads) else STALLED_SECONDS
