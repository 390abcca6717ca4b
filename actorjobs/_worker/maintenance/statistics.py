"""Record the attempt counts and the backlog for the dashboard's charts."""

from __future__ import annotations

from bisect import bisect_left
from contextlib import suppress

from actorjobs._engine.events import Subscriber
from actorjobs._engine.services import Services
from actorjobs._model.claims import Settlement
from actorjobs._model.lifecycle import FAILURES
from actorjobs._model.run import Outcome, RunState
from actorjobs._store.records import AttemptStats
from actorjobs._store.schema.tables import DURATION_BUCKETS
from actorjobs._store.store import Store
from actorjobs._worker.maintenance.task import MaintenanceTask
from actorjobs.errors import StoreUnavailable

COUNTS_INTERVAL = 10.0
BACKLOG_INTERVAL = 60.0


class AttemptCounts(Subscriber):
    """A subscriber that counts this process's attempts for the shared statistics.

    Workers write their counts every ten seconds. Unwritten counts are lost if the
    process dies.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._stats: dict[tuple[str, str], AttemptStats] = {}
        self.task = MaintenanceTask("statistics", COUNTS_INTERVAL, self.write)

    def settled(self, settlement: Settlement, state: RunState | None) -> None:
        has_succeeded = settlement.outcome is Outcome.SUCCEEDED
        if state is None or not (has_succeeded or settlement.outcome in FAILURES):
            return
        key = (settlement.claim.queue, settlement.claim.job)
        stats = self._stats.get(key)
        if stats is None:
            stats = AttemptStats(within=[0] * (len(DURATION_BUCKETS) + 1))
            self._stats[key] = stats
        if has_succeeded:
            stats.succeeded += 1
        else:
            stats.failed += 1
            stats.dead_lettered += state is RunState.DEAD_LETTERED
        if settlement.seconds is not None:
            stats.within[bisect_left(DURATION_BUCKETS, settlement.seconds)] += 1

    async def write(self) -> None:
        """Write the counts to the store.

        A failed write is not retried, because it may have been committed anyway.
        """
        stats = self._stats
        self._stats = {}
        if stats:
            await self._store.statistics.add(stats)

    async def close(self) -> None:
        """Write the remaining counts if the store is available."""
        with suppress(StoreUnavailable):
            await self.write()


class BacklogRecorder:
    """The task that records each queue's backlog once a minute."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._due_at = 0.0
        self.task = MaintenanceTask(
            "backlog history", BACKLOG_INTERVAL, self.write, leader_only=True, virtual_interval=0
        )

    async def write(self) -> float:
        """Record the backlog if a sample is due, and return the seconds until the next.

        With a very large backlog, the interval grows to several minutes so that
        counting takes at most 5% of the time.
        """
        clock = self._services.clock
        started_at = clock.monotonic()
        if started_at >= self._due_at:
            seconds = 0.0
            try:
                seconds = await self._count()
            finally:  # Back off even if the count timed out.
                elapsed = clock.monotonic() - started_at
                self._due_at = started_at + elapsed + max(seconds, 19 * elapsed)
        return self._due_at - clock.monotonic()

    async def _count(self) -> float:
        store = self._services.store
        now = await store.statistics.record_backlog(await store.queues.ready())
        # Aim for just after the start of the next minute, so that no minute is skipped.
        return BACKLOG_INTERVAL + 1.0 - now.second
