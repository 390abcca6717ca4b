"""Makes the runs of schedules. Every worker does so, and none of them leads: the store gives each tick to one."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping

from actorjobs._engine.services import Services
from actorjobs._model.run import RunState
from actorjobs._store.records import TickResult
from actorjobs._store.schedules import Declaration
from actorjobs._worker.maintenance.task import MaintenanceTask
from actorjobs._worker.metrics import RuntimeMetrics

logger = logging.getLogger("actorjobs.schedules")

TICK_INTERVAL = 1.0
TOGETHER = 250
"""Schedules in one transaction."""
MOST_AT_ONCE = 20 * TOGETHER
DECLARED_AGAIN_SECONDS = 60.0
"""After a release was taken back, its last worker may end after the older ones have started."""


class Scheduler:
    """Looks for ticks that are due."""

    def __init__(self, core: Services, *, declaration: Declaration, metering: RuntimeMetrics | None) -> None:
        """`declaration` has the schedules in the code of this application: those of others are left to them."""
        self._store = core.store
        self._clock = core.clock
        self._events = core.events
        self._declaration = declaration
        self._declared_at = core.clock.monotonic()
        self._metering = metering

    @property
    def task(self) -> MaintenanceTask:
        return MaintenanceTask(
            name="schedules",
            interval=TICK_INTERVAL,
            run=self.poll,
            on_demand=True,
            virtual_interval=0,
            stops_virtual_clock=True,
        )

    async def poll(self) -> bool | float | None:
        """Make the runs that are due. True if there may be more, otherwise the seconds until the next tick."""
        if self._clock.monotonic() - self._declared_at > DECLARED_AGAIN_SECONDS:
            self._declared_at = self._clock.monotonic()
            log_missed_ticks(await self._store.schedules.declare(self._declaration, redeclare=True))
        due = await self._store.schedules.due()
        mine = [
            name for name, is_declared in due.names.items() if not is_declared or name in self._declaration.schedules
        ]
        has_moved = False
        for start in range(0, min(len(mine), MOST_AT_ONCE), TOGETHER):
            began = time.perf_counter()
            for ticked in await self._store.schedules.tick(mine[start : start + TOGETHER]):
                has_moved |= bool(ticked.runs or ticked.missed)
                self._tell(ticked, time.perf_counter() - began)
        return has_moved or due.next_due

    def _tell(self, ticked: TickResult, seconds: float) -> None:
        if ticked.runs:
            if self._metering is not None:
                self._metering.runs.sent(ticked.runs, ticked.results, seconds)
            self._events.accepted(list(zip(ticked.runs, ticked.results, strict=True)))
        for run in ticked.canceled:
            self._events.run_changed("canceled" if run.state is RunState.CANCELED else "cancel_requested", run)
        log_missed_ticks(ticked.missed)
        for name, problem in ticked.errors.items():
            logger.error("schedule %s cannot make its run, it is tried again: %s", name, problem)


def log_missed_ticks(missed: Mapping[str, int]) -> None:
    """Log the numbers of ticks that made no run, by schedule."""
    for name, count in missed.items():
        logger.info("schedule %s: %d ticks made no run", name, count)
