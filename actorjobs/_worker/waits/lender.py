"""Read the wait graph, and lend the slots of this worker's waiting handlers.

After a change in this worker, the lender reads only the part of the graph that starts at
its own handlers. That part is small, and usually has the needed run. Only the whole graph
shows what other workers need, and it grows with the fleet, as does the number of its
readers. Both kinds of read therefore have a budget that all workers share.
"""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress

from actorjobs._engine.events import Subscriber
from actorjobs._engine.pool import Pool
from actorjobs._engine.services import Services
from actorjobs._model.claims import NextAttempt
from actorjobs._model.wait_graph import MAX_BRANCHES, HandlerWait, WaitGraph
from actorjobs._support.clock import Timer
from actorjobs._support.pacing import next_poll_time
from actorjobs._tasks import Background, wait_for_event
from actorjobs._worker.waits.deadlocks import DeadlockLog
from actorjobs._worker.waits.loans import PoolLoans
from actorjobs._worker.waits.recorder import WaitRecorder
from actorjobs.errors import StoreUnavailable

NODES_PER_SECOND = 2000
"""The number of the graph's nodes that all workers together may read per second, for each kind of read."""
READ_OVERHEAD = 50
"""The fixed cost of a read, in nodes."""
BURST_SECONDS = 0.5
"""The time for which an unused budget accumulates."""
MAX_OWN_PAUSE = 2.0
MAX_WHOLE_PAUSE = 60.0
DEADLOCK_CHECK_INTERVAL = 5.0


class ReadBudget:
    """A limit on reads. It counts nodes instead of time, which a blocked event loop would inflate."""

    def __init__(self, max_pause: float) -> None:
        self._max_pause = max_pause
        self._ready_at = -math.inf

    @property
    def is_ready(self) -> bool:
        return time.monotonic() >= self._ready_at

    def charge(self, nodes: int, workers: int) -> None:
        pause = min((nodes + READ_OVERHEAD) * workers / NODES_PER_SECOND, self._max_pause)
        # Workers that read at different times find a needed run sooner.
        self._ready_at = max(self._ready_at, time.monotonic() - BURST_SECONDS) + pause * random.uniform(0.5, 1.5)

    def refill(self) -> None:
        self._ready_at = -math.inf


class Lender(Subscriber):
    """The task that serves a worker's waiting handlers. It sleeps while there are none."""

    def __init__(
        self, services: Services, pools: Sequence[Pool], changed: asyncio.Event, *, owner: Callable[[], str | None]
    ) -> None:
        self._store = services.store
        self._clock = services.clock
        self._changed = changed
        self._owner = owner
        self._loans = [PoolLoans(pool, self._wake_in) for pool in pools]
        self._recorder = WaitRecorder(services.store)
        self._deadlocks = DeadlockLog()
        # In virtual time, machine speed must not matter.
        self._own_budget = ReadBudget(0.0 if self._clock.is_virtual else MAX_OWN_PAUSE)
        self._whole_budget = ReadBudget(0.0 if self._clock.is_virtual else MAX_WHOLE_PAUSE)
        self._workers = 1
        """The number of workers that had waiting handlers in the last read of the whole graph."""
        self._whole_read_at = -math.inf
        self._is_stale = False
        """Whether this worker has changed since the last read."""
        self._is_active = False
        self._timer: Timer | None = None
        self._timer_at = math.inf
        self.task = Background(name="actorjobs-lender", work=self._work)

    async def stop(self) -> None:
        await self.task.stop()
        if self._timer is not None:
            self._timer.cancel()

    def due(self, attempts: Sequence[NextAttempt]) -> None:
        if self._is_active:
            self._changed.set()

    async def _work(self) -> None:
        changed_at = time.monotonic()
        while True:
            seconds = None
            self._is_active = self._recorder.has_rows or any(loans.is_active for loans in self._loans)
            if self._is_active:
                now = time.monotonic()
                seconds = next_poll_time(changed_at, now) - now
            if await wait_for_event(self._changed, seconds):
                self._changed.clear()
                self._is_stale = True
                self._is_active = True
                changed_at = time.monotonic()
            with suppress(StoreUnavailable):
                await self._lend()
                await self._recorder.update(self._list_waits(MAX_BRANCHES))
            for loans in self._loans:
                loans.retire_idle()

    @property
    def _may_lend(self) -> bool:
        return any(loans.may_lend for loans in self._loans)

    def _list_waits(self, per_handler: int | None = None) -> Iterator[HandlerWait]:
        for loans in self._loans:
            yield from loans.list_waits(per_handler)

    async def _lend(self) -> None:
        is_check_due = self._recorder.has_rows and time.monotonic() - self._whole_read_at >= DEADLOCK_CHECK_INTERVAL
        if self._whole_budget.is_ready and (self._may_lend or is_check_due):
            await self._read_whole()
        await self._start_needed()
        if self._is_stale and self._own_budget.is_ready and self._may_lend:
            await self._read_own()
            await self._start_needed()

    async def _read_whole(self) -> None:
        self._is_stale = False
        self._whole_read_at = time.monotonic()
        owner = self._owner()
        graph = await self._store.handler_waits.load(list(self._list_waits()), owner)
        self._workers = len({owner, *(handler.worker for handler in graph.handlers.values())})
        self._whole_budget.charge(len(graph.labels), self._workers)
        self._deadlocks.check(graph, owner)
        for loans in self._loans:
            loans.forget()
        self._learn(graph)

    async def _read_own(self) -> None:
        self._is_stale = False
        waits = [loans.apply_known_depth(wait) for loans in self._loans for wait in loans.list_waits()]
        graph = await self._store.handler_waits.load_part(waits)
        self._own_budget.charge(len(graph.labels), self._workers)
        self._learn(graph)

    def _learn(self, graph: WaitGraph) -> None:
        for loans in self._loans:
            loans.learn(graph)

    async def _start_needed(self) -> None:
        for loans in self._loans:
            if await loans.start_needed():
                self._own_budget.refill()  # Reads that start runs are part of the cost of those runs.

    def _wake_in(self, seconds: float) -> None:
        """Count as changed after some seconds on the runtime's clock, unless that is going to happen sooner."""
        at = self._clock.monotonic() + seconds
        if at < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = at
            self._timer = self._clock.call_later(seconds, self._on_timer)

    def _on_timer(self) -> None:
        self._timer_at = math.inf
        self._changed.set()
