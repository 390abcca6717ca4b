"""Record the attempt counts and the backlog that the dashboard charts."""

from __future__ import annotations

from bisect import bisect_left
from contextlib import suppress

from actorjobs._engine.events import Subscriber
from actorjobs._engine.services import Services
from actorjobs._model.claims import Settlement
from actorjobs._model.run import Outcome, RunState
from actorjobs._store import Store
from actorjobs._store.records import AttemptStats
from actorjobs._store.schema.tables import DURATION_BUCKETS
from actorjobs._worker.maintenance.task import MaintenanceTask
from actorjobs.errors import StoreUnavailable

COUNTS_INTERVAL = 10.0
BACKLOG_INTERVAL = 60.0

_FAILURES = frozenset({Outcome.FAILED, Outcome.TIMED_OUT, Outcome.LOST})


class AttemptCounts(Subscriber):
    """Counts the attempts that end in this process, for the record of the whole fleet. Workers write them every ten
    seconds. What a process has not written when it dies is not counted."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._counted: dict[tuple[str, str], AttemptStats] = {}

    @property
    def task(self) -> MaintenanceTask:
        return MaintenanceTask(name="statistics", interval=COUNTS_INTERVAL, run=self.write)

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        has_succeeded = settlement.outcome is Outcome.SUCCEEDED
        if state is None or not (has_succeeded or settlement.outcome in _FAILURES):
            return
        key = (settlement.claim.queue, settlement.claim.job)
        counted = self._counted.get(key)
        if counted is None:
            counted = self._counted[key] = AttemptStats(within=[0] * (len(DURATION_BUCKETS) + 1))
        if has_succeeded:
            counted.succeeded += 1
        else:
            counted.failed += 1
            counted.dead_lettered += state is RunState.DEAD_LETTERED
        if settlement.seconds is not None:
            counted.within[bisect_left(DURATION_BUCKETS, settlement.seconds)] += 1

    async def write(self) -> None:
        """Write what was counted. If that fails, the counts are lost: it may have been written after all."""
        counted, self._counted = self._counted, {}
        if counted:
            await self._store.statistics.add(counted)

    async def close(self) -> None:
        """Write the remaining counts if the store is available."""
        with suppress(StoreUnavailable):
            await self.write()


class BacklogRecorder:
    """Records the backlog of each queue once a minute."""

    def __init__(self, core: Services) -> None:
        self._context = core
        self._due_at = 0.0

    @property
    def task(self) -> MaintenanceTask:
        return MaintenanceTask(
            name="waiting runs", interval=BACKLOG_INTERVAL, run=self.write, leader_only=True, virtual_interval=0
        )

    async def write(self) -> float:
        """Write what waits, if that is due. Returns the seconds until the next time. Where very many runs wait, that is
        some minutes, so that it takes a twentieth of the time at most."""
        clock = self._context.clock
        if (began := clock.monotonic()) >= self._due_at:
            seconds = 0.0
            try:
                seconds = await self._count()
            finally:  # also when it took too long
                took = clock.monotonic() - began
                self._due_at = began + took + max(seconds, 19 * took)
        return self._due_at - clock.monotonic()

    async def _count(self) -> float:
        store = self._context.store
        now = await store.statistics.record_backlog(await store.queues.ready())
        return BACKLOG_INTERVAL + 1.0 - now.second  # just after the minute begins, so that none is left out
