"""Unblock the runs and batches that depend on finished runs."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from functools import partial

from actorjobs._engine.events import TERMINAL_EVENTS, Dispatched, Subscriber
from actorjobs._engine.services import Services
from actorjobs._model.claims import Settlement
from actorjobs._model.lifecycle import TERMINAL
from actorjobs._model.run import Accepted, Observation, RunState, parse_batch_id
from actorjobs._store.records import UnblockResult
from actorjobs._tasks import Background
from actorjobs._worker.maintenance.task import MaintenanceTask, throttle
from actorjobs.errors import StoreUnavailable

SWEEP_INTERVAL = 1.0

REST_SECONDS = 0.05
"""The pause after a query that unblocked nothing, so that a busy worker does not query after every commit."""
REST_FACTOR = 10
LONGEST_REST_SECONDS = 0.25


class DependencyResolver(Subscriber):
    """Unblocks the dependents of the runs that finish in this process.

    One query covers all runs that have finished since the previous query. The sweep
    recovers whatever is missed because of a crash or an outage.
    """

    def __init__(self, core: Services) -> None:
        self._store = core.store
        self._clock = core.clock
        self._events = core.events
        self._notifier = core.notifier
        self._run_ids: list[str] = []
        self._batch_ids: set[str] = set()
        """Batches in which a run has ended."""
        self._has_news = asyncio.Event()
        self._is_looking = False
        self._background = Background(name="actorjobs-resolver", work=self._work)

    @property
    def is_idle(self) -> bool:
        return not (self._run_ids or self._batch_ids or self._is_looking)

    @property
    def sweep_task(self) -> MaintenanceTask:
        """The fallback for runs that a crashed process failed to unblock."""
        return MaintenanceTask(
            name="dependencies",
            interval=SWEEP_INTERVAL,
            run=self._sweep,
            leader_only=True,
            on_demand=True,
            virtual_interval=0,
        )

    def accepted(self, dispatches: Sequence[Dispatched], *, in_tx: bool) -> None:
        for envelope, _ in dispatches:
            if envelope.after:  # a dependency may have finished before this run was inserted
                self.schedule_check([dependency.id for dependency in envelope.after])

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        if state in TERMINAL:
            self._finished(settlement.claim.run_id, settlement.claim.batch)

    def changed(self, change: Observation) -> None:
        if change.run_id is not None and change.event in TERMINAL_EVENTS:
            self._finished(change.run_id, change.batch)

    def _finished(self, run_id: str, batch: str | None) -> None:
        self._run_ids.append(run_id)
        if batch is not None:
            self._batch_ids.add(parse_batch_id(batch))
        self._has_news.set()

    def schedule_check(self, run_ids: Sequence[str] = (), batch_ids: Sequence[str] = ()) -> None:
        """These runs and batches may be over already."""
        self._run_ids += run_ids
        self._batch_ids.update(batch_ids)
        self._has_news.set()

    async def _work(self) -> None:
        while True:
            await self._background.idle(self._has_news.wait)
            self._has_news.clear()
            began = time.monotonic()
            has_released, took = await self._look(), time.monotonic() - began
            if not self._clock.is_virtual:
                pause = took if has_released else max(REST_SECONDS, min(REST_FACTOR * took, LONGEST_REST_SECONDS))
                await self._background.idle(partial(asyncio.sleep, pause))

    async def _look(self) -> bool:
        """Whether runs were released."""
        run_ids, batch_ids = self._run_ids, self._batch_ids
        self._run_ids, self._batch_ids = [], set()
        self._is_looking = True
        try:
            released = await self._store.dependencies.unblock(run_ids, batch_ids)
        except StoreUnavailable:
            return False
        finally:
            self._is_looking = False
        if released.has_more:
            self.schedule_check(run_ids, [*batch_ids])
        elif released.deferred and self._background.is_running:  # at shutdown, leave them to the sweep
            self.schedule_check(released.deferred)
        return self._publish(released)

    async def _sweep(self) -> bool:
        began = self._clock.monotonic()
        if self._publish(await self._store.dependencies.sweep()):
            return True
        await throttle(self._clock, began, share=1 / 10)
        return False

    def _publish(self, released: UnblockResult) -> bool:
        """Report the runs that were unblocked or canceled. Return whether there were any."""
        if released == UnblockResult():
            return False
        for queue, count in released.queues.items():
            self._notifier.notify(queue, count)
        for run in released.canceled:
            self._events.run_changed("canceled", run)
        for run in released.failed:
            self._events.run_changed("dead_lettered", run)
        if released.called:
            self._events.accepted([(call, Accepted(run_id=call.id, existing=False)) for call in released.called])
        if released.ended:
            self.schedule_check(released.ended, released.batches)
        return True

    def start(self) -> None:
        self._background.start()

    async def stop(self) -> None:
        """Look for the last time."""
        self._background.retire()
        await self._background.ended()
        while not self.is_idle:
            await self._look()
