"""Dispatch the runs of schedules.

Several workers may do this concurrently, because the store assigns each tick to exactly
one worker.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Mapping, Sequence

from actorjobs._engine.services import Services
from actorjobs._model.run import Accepted, Envelope, Observation, RunState
from actorjobs._store.reports import ScheduleInfo, TickResult
from actorjobs._store.schedules import Declaration
from actorjobs._support.sequences import batched
from actorjobs._support.text import plural
from actorjobs._worker.maintenance.task import FALLBACK_INTERVAL, MaintenanceTask
from actorjobs.telemetry._metrics.runs import RunMetrics
from actorjobs.telemetry._tracing.tracer import TickSpan

logger = logging.getLogger("actorjobs.schedules")

TICK_INTERVAL = 1.0
TICK_BATCH_SIZE = 250
"""The number of schedules per transaction."""
MAX_SCHEDULES_PER_POLL = 20 * TICK_BATCH_SIZE
REDECLARE_INTERVAL = 60.0
"""Seconds between redeclarations of the schedules.

Declaring them once at startup is not enough. When a deploy is rolled back, workers of
the newer version may still be running when the workers of the older version start.
"""
CLOCK_CHECK_INTERVAL = 30.0
CLOCK_COMPONENT = "clock"
"""The health component that reports a last tick in the future."""


class Scheduler:
    """The maintenance task that polls for due ticks."""

    def __init__(self, services: Services, *, declaration: Declaration, metrics: RunMetrics | None) -> None:
        """Create the scheduler.

        `declaration` holds the schedules defined in this application's code. Schedules
        that other applications declare are left to those applications.
        """
        self._services = services
        self._store = services.store
        self._clock = services.clock
        self._events = services.events
        self._declaration = declaration
        self._declared_at = services.clock.monotonic()
        self._metrics = metrics
        self._has_waiting_tick = False
        self._clock_checked_at = -math.inf
        self._clock_error: str | None = None
        self.task = MaintenanceTask(
            "schedules",
            TICK_INTERVAL,
            self.poll,
            on_demand=True,
            virtual_interval=0,
            stops_virtual_clock=True,
            is_waiting_for_run=lambda: self._has_waiting_tick,
        )

    @property
    def errors(self) -> dict[str, str]:
        """The error from the last check of the clock, unless another worker has taken over the checks."""
        is_current = self._clock.monotonic() - self._clock_checked_at < 2 * FALLBACK_INTERVAL
        return {CLOCK_COMPONENT: self._clock_error} if self._clock_error and is_current else {}

    async def poll(self) -> bool | float | None:
        """Dispatch the runs that are due.

        Return `True` if there may be more, or else the seconds until the next tick.
        """
        if self._clock.monotonic() - self._declared_at > REDECLARE_INTERVAL:
            self._declared_at = self._clock.monotonic()
            declared = await self._store.schedules.declare(self._declaration, redeclare=True)
            report_missed_ticks(self._services, declared.dropped, self._declaration.templates)
        if self._clock.monotonic() - self._clock_checked_at >= CLOCK_CHECK_INTERVAL:
            await self._check_clock()
        due = await self._store.schedules.due()
        names = [
            name for name, is_declared in due.names.items() if not is_declared or name in self._declaration.schedules
        ]
        made_progress = False
        for group in batched(names[:MAX_SCHEDULES_PER_POLL], TICK_BATCH_SIZE):
            started_at = time.perf_counter()
            for result in await self._tick(group):
                made_progress |= bool(result.runs or result.missed)
                self._publish(result, time.perf_counter() - started_at)
        self._has_waiting_tick = bool(names) and not made_progress
        return made_progress or due.next_due

    async def _check_clock(self) -> None:
        check = await self._store.schedules.check_clock()
        self._clock_checked_at = self._clock.monotonic()
        if check.corrected:
            logger.warning(
                "The database's clock has been set back by hours or more. Moved %s, such as %s, to the new time.",
                plural(len(check.corrected), "schedule"),
                check.corrected[0],
            )
        error = None
        if check.future_tick is not None:
            error = (
                f"The last tick of a schedule is in the future, at {check.future_tick.isoformat(timespec='seconds')}, "
                "because the database's clock has been set back. The schedule continues after that time."
            )
            if error != self._clock_error:
                logger.warning("%s", error)
        self._clock_error = error

    async def _tick(self, names: Sequence[str]) -> Sequence[TickResult]:
        """Create the runs of due schedules, each with a `send` span if tracing is on."""
        tracer = self._services.tracer
        if not tracer.is_on:
            return await self._store.schedules.tick(names)
        spans: list[tuple[str, TickSpan]] = []
        committed: dict[str, Accepted] = {}

        def start_span(envelope: Envelope) -> Envelope:
            span, traced = tracer.start_tick(envelope)
            spans.append((envelope.id, span))
            return traced

        try:
            results = await self._store.schedules.tick(names, start_span)
            for result in results:
                for run, accepted in zip(result.runs, result.results, strict=True):
                    committed[run.id] = accepted
            return results
        finally:
            for run_id, span in spans:
                span.end(committed.get(run_id))

    def _publish(self, result: TickResult, seconds: float) -> None:
        if result.runs:
            if self._metrics is not None:
                self._metrics.record_dispatch(result.runs, result.results, seconds)
            self._events.accepted(list(zip(result.runs, result.results, strict=True)))
        for run in result.canceled:
            self._events.run_changed("canceled" if run.state is RunState.CANCELED else "cancel_requested", run)
        report_missed_ticks(self._services, result.missed, result.templates)
        for name, error in result.errors.items():
            logger.error("Schedule %s failed to dispatch its run, will retry: %s", name, error)


def report_missed_ticks(
    services: Services, missed: Mapping[str, int], sources: Mapping[str, Envelope | ScheduleInfo]
) -> None:
    """Log the number of missed runs for each schedule, and report it to the observers."""
    for name, count in missed.items():
        logger.info("Schedule %s: skipped %s", name, plural(count, "missed run"))
        source = sources[name]
        services.events.changed(
            Observation(
                event="schedule_missed",
                at=services.clock.now(),
                job=source.job,
                queue=source.queue,
                tenant=source.tenant,
                detail={"schedule": name, "missed": count},
            )
        )
