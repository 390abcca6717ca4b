"""Detect when a runtime is idle, so that a virtual clock can advance."""

from __future__ import annotations

import asyncio

from actorjobs._engine.attempt import RunningAttempt
from actorjobs._engine.group_commit import GroupCommitWriter
from actorjobs._engine.handler_call import Location
from actorjobs._engine.results import Results
from actorjobs._support.pacing import MAX_POLL_INTERVAL
from actorjobs._worker.dependencies import DependencyResolver
from actorjobs._worker.worker import Worker

STALLED_SECONDS = 0.05
"""Real seconds to wait for a handler on the event loop before the clock advances.

A handler that takes longer is probably waiting for the virtual clock itself.
"""

BUSY_SECONDS = 5.0
"""Real seconds to wait for a handler in a thread or child process.

The limit is higher because such a handler is probably computing.
"""

IO_SECONDS = 5.0
"""The replacement for `STALLED_SECONDS` in an application's tests, whose handlers do I/O."""

WAITING_SECONDS = MAX_POLL_INTERVAL + STALLED_SECONDS
"""Real seconds to wait for a handler that is waiting for other runs, which covers its next poll."""

POLL_INTERVAL = 0.0005
MAX_POLL_SECONDS = 0.001
"""The maximum time that a single poll counts toward the limits above.

On a busy machine, polls take longer but handlers are slower too, so the extra time is
not counted against the handlers.
"""
IDLE_ITERATIONS = 8
"""The number of consecutive event loop iterations without work that count as idle.

One is not enough, because a task may be about to wake another task.
"""


class IdleCheck:
    """A check for claims, attempts, and writes that are in flight."""

    def __init__(
        self,
        worker: Worker,
        *,
        writer: GroupCommitWriter,
        resolver: DependencyResolver,
        results: Results,
        has_harness: bool,
    ) -> None:
        self._store = worker.services.store
        self._writer = writer
        self._resolver = resolver
        self._results = results
        self._worker = worker
        self._loop = asyncio.get_running_loop()
        self._is_dirty = False
        self._settled_at_recheck = 0
        self._settled_at_wait = 0
        self._settled_at_wake = 0
        self._has_harness = has_harness
        self._stalled: set[RunningAttempt] = set()
        """The running attempts that have exceeded `IO_SECONDS`, which are not waited for again."""

    def mark_dirty(self) -> None:
        """Make the next `wait` check for due work.

        Call this when a run expires, a schedule is due, or an operator makes a change.
        """
        self._is_dirty = True

    @property
    def is_idle(self) -> bool:
        """Whether no attempt, write, dependency check, or published job is in flight."""
        if any(pool.awaits_instance or pool.fetcher.is_postponed for pool in self._worker.pools):
            return False
        is_quiet = self._writer.is_idle and self._resolver.is_idle
        return is_quiet and not self._has_runs() and self._worker.services.notifier.is_idle

    @property
    def is_hung(self) -> bool:
        """Whether all runs in flight are waiting for code that should have stopped."""
        hung = {run_id for run_id, attempt in self._worker.executor.running.items() if attempt.call.is_hung}
        return bool(hung) and all(pool.load.claimed.keys() <= hung for pool in self._worker.pools)

    def recheck(self) -> bool:
        """Search for parked runs that can start, unless nothing ran since the last search.

        A handler may have canceled the run ahead of them, which no claim would notice.

        Returns:
            Whether a search has begun, so that the caller must wait until idle again.
        """
        services = self._worker.services
        settled = self._count_settled()
        if settled == self._settled_at_recheck or not services.registry.partitions.has_order:
            return False
        self._settled_at_recheck = settled
        self._store.ordering.restart_sweeps()
        services.notifier.wake()
        return True

    async def wait(self, after_test: bool) -> None:
        """Wait until all due work is done or every remaining handler is waiting."""
        if after_test or self._is_dirty:
            self._is_dirty = False
            self._writer.retry()
            await self._writer.drain(retries=False)
            await self._worker.maintenance.catch_up(self.mark_dirty)
            # A claim skips locked runs, and on a virtual clock no later poll would find them.
            self._worker.services.notifier.wake()
        idle_iterations = 0
        stalled = 0.0
        progress = self._measure_progress()
        while idle_iterations < IDLE_ITERATIONS:
            await asyncio.sleep(0)
            previous = progress
            progress = self._measure_progress()
            if progress != previous:
                stalled = 0.0
            if self._is_active():
                await self._writer.drain(retries=False)
                idle_iterations = 0
                if not self._results.waiters:  # Otherwise, this may be one of their polls, which never end.
                    stalled = 0.0
                await asyncio.sleep(0 if self._is_quiet() else POLL_INTERVAL)
            elif self._has_harness and self._count_settled() != self._settled_at_wake:
                # A handler may have made runs due without a notification, as a dispatch on a plain connection does.
                self._settled_at_wake = self._count_settled()
                self._worker.services.notifier.wake()
                idle_iterations = 0
            elif self._has_runs() and stalled < self._stall_timeout():
                idle_iterations = 0
                started_at = self._loop.time()
                await asyncio.sleep(POLL_INTERVAL)
                stalled += min(self._loop.time() - started_at, MAX_POLL_SECONDS)
            else:
                idle_iterations += 1
                if stalled >= IO_SECONDS:
                    running = self._worker.executor.running.values()
                    self._stalled = {attempt for attempt in running if not attempt.is_waiting}
        self._stop_clock_after_attempts()

    def _stop_clock_after_attempts(self) -> None:
        """Make the clock pause for maintenance if a task may have been waiting for these attempts."""
        settled = self._count_settled()
        if settled != self._settled_at_wait and self._worker.maintenance.is_waiting_for_run:
            self._worker.services.clock.call_later(0, self.mark_dirty)
        self._settled_at_wait = settled

    def _count_settled(self) -> int:
        return sum(pool.load.settled for pool in self._worker.pools)

    def _measure_progress(self) -> tuple[int, int, int]:
        """Return counters that change when a run starts or ends, or when a handler starts or stops waiting."""
        loads = [pool.load for pool in self._worker.pools]
        return self._count_settled(), sum(load.busy for load in loads), sum(load.waiting for load in loads)

    def _is_active(self) -> bool:
        worker = self._worker
        is_quiet = self._is_quiet() and self._store.is_idle
        return not is_quiet or worker.maintenance.is_busy or any(pool.is_starting for pool in worker.pools)

    def _is_quiet(self) -> bool:
        return not self._writer.is_writing and self._resolver.is_idle

    def _has_runs(self) -> bool:
        return any(not pool.is_idle for pool in self._worker.pools)

    def _stall_timeout(self) -> float:
        held = self._worker.executor.held_runs  # Their code may never stop.
        if held and all(pool.load.claimed.keys() <= held for pool in self._worker.pools):
            return 0.0
        running = [
            attempt
            for attempt in self._worker.executor.running.values()
            if not (attempt.call.is_held or attempt in self._stalled)
        ]
        working = [attempt for attempt in running if not attempt.is_waiting]
        if any(map(_is_computing, working)):
            return BUSY_SECONDS
        if any(map(self._may_await_io, working)) or self._may_await_hook():
            return IO_SECONDS
        return STALLED_SECONDS if len(working) == len(running) else WAITING_SECONDS

    def _may_await_hook(self) -> bool:
        """Return `True` if a claimed run may be waiting for an actor's check or replacement."""
        return self._has_harness and any(pool.has_runs_waiting_for_hook for pool in self._worker.pools)

    def _may_await_io(self, attempt: RunningAttempt) -> bool:
        supervisor = attempt.supervisor
        return self._has_harness and not (supervisor and supervisor.is_waiting)


def _is_computing(attempt: RunningAttempt) -> bool:
    """Return `True` if the handler may be running in a thread or child process."""
    supervisor = attempt.supervisor
    if supervisor is not None:
        return supervisor.has_busy_threads
    return attempt.call.location is not Location.LOOP
