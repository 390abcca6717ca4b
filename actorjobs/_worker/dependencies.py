"""Unblock the runs and batches that depend on finished runs."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from actorjobs._engine.events import TERMINAL_EVENTS, Dispatched, Subscriber
from actorjobs._engine.services import Services
from actorjobs._model.claims import Settlement
from actorjobs._model.lifecycle import MANY_WAITS, TERMINAL
from actorjobs._model.merging import COMMIT
from actorjobs._model.run import Accepted, Deferred, Observation, RunFilter, RunState, parse_batch_id
from actorjobs._store.records import UnblockResult
from actorjobs._support.pacing import get_pacing
from actorjobs._tasks import Background
from actorjobs._worker.maintenance.task import MaintenanceTask, throttle
from actorjobs.errors import StoreUnavailable

SWEEP_INTERVAL = 1.0

IDLE_DELAY_FACTOR = 10
MAX_IDLE_DELAY = 0.25


class DependencyResolver(Subscriber):
    """A subscriber that unblocks the dependents of runs that finish in this process.

    One query covers all runs that have finished since the previous query. A periodic
    sweep catches anything that is missed because of a crash or an outage.
    """

    def __init__(self, services: Services) -> None:
        self._store = services.store
        self._clock = services.clock
        self._pacing = get_pacing(services.clock)
        self._notifier = services.notifier
        self._events = services.events
        self._run_ids: list[str] = []
        self._batch_ids: set[str] = set()
        """The batches in which a run has finished."""
        self._has_pending = asyncio.Event()
        self._has_finished_link = asyncio.Event()
        """Set if a pending run has a next link, so that a check is unlikely to be wasted."""
        self._is_checking = False
        self._background = Background(name="actorjobs-resolver", work=self._work)
        self.sweep_task = MaintenanceTask(
            "dependencies", SWEEP_INTERVAL, self._sweep, leader_only=True, on_demand=True, virtual_interval=0
        )
        """The fallback for runs that a crashed process failed to unblock."""

    @property
    def is_idle(self) -> bool:
        return not (self._run_ids or self._batch_ids or self._is_checking)

    def accepted(self, dispatches: Sequence[Dispatched], *, in_tx: bool) -> None:
        for envelope, result in dispatches:
            if envelope.after:  # A dependency may have finished before this run was inserted.
                self.schedule_check([dependency.id for dependency in envelope.after])
            elif isinstance(result, Deferred):
                self.schedule_check([COMMIT])

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        if state in TERMINAL:
            self._record_finished(settlement.claim.run_id, settlement.claim.batch)
            if settlement.claim.is_intermediate:
                self._has_finished_link.set()
        elif settlement.suspension is not None and len(settlement.suspension.awaits) >= MANY_WAITS:
            self._notifier.wake(settlement.claim.queue)  # The store may have set an earlier due time.

    def changed(self, change: Observation) -> None:
        if change.run_id is not None and change.event in TERMINAL_EVENTS:
            self._record_finished(change.run_id, change.batch)

    def _record_finished(self, run_id: str, batch: str | None) -> None:
        self._run_ids.append(run_id)
        if batch is not None:
            self._batch_ids.add(parse_batch_id(batch))
        self._has_pending.set()

    def schedule_check(self, run_ids: Sequence[str] = (), batch_ids: Sequence[str] = ()) -> None:
        """Schedule a check of runs and batches that may already have finished."""
        self._run_ids += run_ids
        self._batch_ids.update(batch_ids)
        self._has_pending.set()

    async def _work(self) -> None:
        while True:
            await self._background.idle(self._has_pending.wait)
            self._has_pending.clear()
            self._has_finished_link.clear()
            started_at = self._pacing.stopwatch()
            has_unblocked = await self._check()
            elapsed = self._pacing.stopwatch() - started_at
            idle_delay = max(self._pacing.unblock_delay_seconds, min(IDLE_DELAY_FACTOR * elapsed, MAX_IDLE_DELAY))
            if elapsed > 0:
                await self._background.idle(partial(asyncio.sleep, elapsed))
            if not has_unblocked and idle_delay > elapsed:
                await self._background.idle(partial(self._wait_for_link, idle_delay - elapsed))

    async def _wait_for_link(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._has_finished_link.wait()

    async def _check(self) -> bool:
        """Check the pending runs and batches, and return whether anything changed."""
        run_ids = self._run_ids
        batch_ids = self._batch_ids
        self._run_ids = []
        self._batch_ids = set()
        self._is_checking = True
        try:
            result = await self._store.dependencies.unblock(run_ids, batch_ids)
        except StoreUnavailable:
            return False
        finally:
            self._is_checking = False
        if result.has_more:
            self.schedule_check(run_ids, list(batch_ids))
        elif result.check_again and self._background.is_running:  # During shutdown, leave these to the sweep.
            self.schedule_check(result.check_again)
        return self._publish(result)

    async def check_deferred(self) -> None:
        """Unblock or merge the deferred runs now, in a process that has no background task."""
        self._run_ids.append(COMMIT)
        await self._check()

    async def merge(self, run_ids: Sequence[str] | None = None) -> None:
        """Merge all committed deferred runs, or those with the unique keys of some runs, before returning."""
        async for result in self._store.dependencies.merge(run_ids):
            self._publish(result)

    async def merge_for(self, where: RunFilter) -> None:
        """Merge at least the deferred runs that match a filter, which would otherwise see replaced payloads."""
        await self.merge()

    async def _sweep(self) -> bool:
        started_at = self._clock.monotonic()
        result = await self._store.dependencies.sweep()
        has_changed = self._publish(result)
        # On a busy store, most sweeps find a run that a check was about to unblock, so a change
        # does not indicate a backlog. A virtual clock has no timer that would repeat the sweep.
        if result.has_more or (has_changed and self._clock.is_virtual):
            return True
        await throttle(self._clock, started_at, share=1 / 10)
        return False

    def _publish(self, result: UnblockResult) -> bool:
        """Report the changes in `result`, and return whether there were any."""
        if result == UnblockResult():
            return False
        self._events.due(result.due)
        for run in result.canceled:
            self._events.run_changed("canceled", run)
        for run in result.failed:
            self._events.run_changed("dead_lettered", run)
        if result.callbacks:
            self._events.accepted(
                [(callback, Accepted(run_id=callback.id, existing=False)) for callback in result.callbacks]
            )
        if result.joined:  # Their waiters now have another run to wait for.
            self.schedule_check(result.joined)
        if result.ended:
            self.schedule_check(result.ended, result.batches)
        return True

    def start(self) -> None:
        self._background.start()

    async def stop(self) -> None:
        """Stop the background task, then process the remaining checks."""
        self._background.retire()
        await self._background.wait_stopped()
        while not self.is_idle:
            await self._check()
