"""Run a worker's periodic tasks, on either the system clock or a virtual clock."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Coroutine
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from actorjobs._engine.services import Services
from actorjobs._support.clock import Clock, Timer
from actorjobs._tasks import Periodic
from actorjobs.errors import StoreUnavailable

if TYPE_CHECKING:
    from actorjobs._worker.liveness.lease import Lease

FALLBACK_INTERVAL = 60.0
"""Seconds after which an on-demand task runs even if no poll has reported work."""
MAX_THROTTLE_SECONDS = 20.0


@dataclass(frozen=True, slots=True)
class MaintenanceTask:
    """Periodic work that a feature adds to every worker."""

    name: str
    """The name in logs, metrics and health reports."""
    interval: float
    """Seconds between calls."""
    run: Callable[[], Coroutine[Any, Any, bool | float | None]]
    """The task's function.

    It can return `True` to run again immediately, or a number of seconds to run again
    sooner than `interval`.
    """
    leader_only: bool = False
    """Whether to run only on the oldest active worker."""
    on_demand: bool = False
    """Whether to run only on polling leaders, when a poll reports work for `name`."""
    virtual_interval: float | None = None
    """Minimum seconds between calls on a virtual clock, or `None` to skip the task."""
    stops_virtual_clock: bool = False
    """Whether the delay that `run` returns sets a timer on a virtual clock.

    The clock then pauses at that time as it advances, so that the task can run.
    """
    is_waiting_for_run: Callable[[], bool] = lambda: False
    """Whether the task has work that can proceed once a run finishes.

    If so, a virtual clock pauses after each attempt, so that the task can run.
    """
    is_failing: Callable[[], bool] = lambda: False
    """Whether the last error still applies, because later calls have only done other work."""


class Maintenance:
    """The maintenance tasks of one worker.

    On the system clock, each task repeats on its own timer. Stepping a virtual clock
    through all of those timers would take hours, so `catch_up` runs the tasks instead.
    """

    def __init__(self, services: Services, lease: Lease) -> None:
        self._clock = services.clock
        self._random = services.random
        self._lease = lease
        self._tasks: list[MaintenanceTask] = []
        self._last_run: dict[str, float] = {}
        self._created_at = services.clock.monotonic()
        self._stops: dict[str, Timer] = {}
        self.periodics: dict[str, Periodic] = {}
        """The timers of the tasks, by name. Empty on a virtual clock."""
        self.reported: Collection[str] | None = None
        """The task names that the last poll found work for, or `None` if unknown."""

    def add(self, *tasks: MaintenanceTask) -> None:
        """Add tasks before the worker starts. A virtual clock runs them in order."""
        self._tasks += tasks
        if self._clock.is_virtual:
            return
        for task in tasks:
            run = partial(self._run_on_demand if task.on_demand else self._run, task)
            self.periodics[task.name] = Periodic(
                name=task.name,
                fn=run,
                interval=task.interval,
                clock=self._clock,
                random=self._random,
                is_failing=partial(self._is_failing, task),
            )

    @property
    def is_busy(self) -> bool:
        """Whether a task is running on its timer."""
        return any(periodic.is_calling for periodic in self.periodics.values())

    @property
    def is_waiting_for_run(self) -> bool:
        """Whether any task has work that can proceed once a run finishes."""
        return any(task.is_waiting_for_run() for task in self._tasks)

    @property
    def errors(self) -> dict[str, str]:
        """The last error of each failing task, by name."""
        return {
            name: periodic.last_error for name, periodic in self.periodics.items() if periodic.last_error is not None
        }

    def may_have_work(self, name: str) -> bool:
        """Return `False` if the last poll found no work for this task."""
        return self.reported is None or name in self.reported

    def run_soon(self, name: str) -> None:
        """Run a task now instead of after its interval."""
        if name in self.periodics:
            self.periodics[name].run_soon()

    def start(self, stack: AsyncExitStack) -> None:
        """Start the timers, and make `stack` stop them."""
        for periodic in self.periodics.values():
            periodic.start()
            stack.push_async_callback(periodic.stop)

    async def catch_up(self, on_stop: Callable[[], None]) -> None:
        """Run the tasks that are due on a virtual clock.

        `on_stop` is called when the clock reaches the time at which more work is due.
        """
        for task in self._tasks:
            now = self._clock.monotonic()
            elapsed = now - self._last_run.get(task.name, self._created_at)
            if task.virtual_interval is None or elapsed < task.virtual_interval:
                continue
            if task.on_demand and not (task.stops_virtual_clock or self.may_have_work(task.name)):
                continue
            self._last_run[task.name] = now
            try:
                while (delay := await self._run(task)) is True:
                    pass
            except StoreUnavailable:  # An outage must not stop the clock, or no lease could expire.
                continue
            if task.name in self._stops:
                self._stops.pop(task.name).cancel()
            if task.stops_virtual_clock and delay is not None:
                self._stops[task.name] = self._clock.call_later(delay, on_stop)

    async def _run_on_demand(self, task: MaintenanceTask) -> bool | float | None:
        now = self._clock.monotonic()
        is_overdue = now - self._last_run.get(task.name, -math.inf) >= FALLBACK_INTERVAL
        if not (self._lease.is_polling_leader and (is_overdue or self.may_have_work(task.name))):
            return None
        self._last_run[task.name] = now
        return await self._run(task)

    async def _run(self, task: MaintenanceTask) -> bool | float | None:
        return await task.run() if self._is_responsible(task) else None

    def _is_failing(self, task: MaintenanceTask) -> bool:
        return self._is_responsible(task) and task.is_failing()

    def _is_responsible(self, task: MaintenanceTask) -> bool:
        return self._lease.is_leader or not task.leader_only


async def throttle(clock: Clock, started_at: float, *, share: float) -> None:
    """Sleep so that the work since `started_at` takes at most `share` of the time."""
    elapsed = clock.monotonic() - started_at
    await clock.sleep(min(elapsed / share - elapsed, MAX_THROTTLE_SECONDS))
