"""`actorjobs worker --processes N`: a parent process that keeps N worker processes running.

It imports the application once and forks, so that its children share the memory of all that was imported.
"""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from actorjobs._cli.worker.forking import Parent, find_fork_hazard, import_drivers
from actorjobs._cli.worker.process import exit_status, flush_open_files, freeze_gc
from actorjobs._cli.worker.systemd import SystemdNotifier
from actorjobs._isolation.child.resource_limits import resident_memory
from actorjobs.config import Settings
from actorjobs.errors import InvalidOption

logger = logging.getLogger("actorjobs.worker")

FIRST_RESTART_SECONDS = 0.5
LAST_RESTART_SECONDS = 30.0
HEALTHY_AFTER_SECONDS = 30.0
SETTLED_SECONDS = 5.0
TICK_SECONDS = 0.5
MEGABYTE = 1_000_000
EXIT_REFUSED = 2
_KILLED_BY_SIGTERM = 128 + signal.SIGTERM


def run_supervisor(
    settings: Settings,
    processes: int,
    perform: Callable[[int], int],
    command: Callable[[int], list[str]],
    *,
    burst: bool = False,
    max_memory: int | None = None,
) -> int:
    """Keep so many worker processes until a signal arrives, and return the worst exit status. With `burst`, one that
    has nothing left to do is not replaced.

    `perform` does the work of the process with that index and returns its exit status. `command` has the arguments of
    `actorjobs` for the same, for where this process cannot be forked. A process with more than `max_memory` megabytes
    is replaced. `InvalidOption` if this one has as many already.
    """
    import_drivers(settings)
    megabytes = resident_memory(os.getpid()) // MEGABYTE
    if max_memory is not None and megabytes >= max_memory:
        raise InvalidOption(
            f"--max-memory {max_memory} is too little: the application takes {megabytes} MB when imported"
        )
    obstacle = find_fork_hazard()
    parent = Parent()
    if obstacle is None:
        flush_open_files()  # else each child would write its copy
        freeze_gc()
    else:
        logger.warning(
            "%s: each worker process imports the application for itself and shares no memory with the others. What "
            "Runtime(context=...) opens or starts does not hinder this",
            obstacle,
        )

    def start(index: int) -> int:
        return parent.fork(lambda: perform(index)) if obstacle is None else parent.spawn(command(index))

    places = [_Place(index) for index in range(processes)]
    return _Fleet(places, parent, start, burst=burst, max_memory=max_memory).run()


@dataclass(slots=True)
class _Place:
    """One of the worker processes, and those that were there before it."""

    index: int
    pid: int | None = None
    signals: int = 0
    """How often the process was asked to stop."""
    status: int = 0
    is_wanted: bool = True
    began_at: float = 0.0
    due_at: float = 0.0
    pause: float = FIRST_RESTART_SECONDS

    @property
    def is_refused(self) -> bool:
        """Whether it ended because of its command line (a port is taken, say)."""
        return self.pid is None and self.status == EXIT_REFUSED

    @property
    def is_settled(self) -> bool:
        """Whether it has had the time to start, and was not asked to stop."""
        return self.pid is not None and not self.signals and time.monotonic() - self.began_at > SETTLED_SECONDS

    def stop(self, signals: int) -> None:
        """Ask the process so many times, those included that it was asked already."""
        while self.pid is not None and self.signals < signals:
            os.kill(self.pid, signal.SIGTERM)
            self.signals += 1


class _Fleet:
    def __init__(
        self,
        places: Sequence[_Place],
        parent: Parent,
        start: Callable[[int], int],
        *,
        burst: bool,
        max_memory: int | None,
    ) -> None:
        self._places = places
        self._parent = parent
        self._start = start
        self._is_burst = burst
        self._max_memory = max_memory
        self._notifier = SystemdNotifier()

    def run(self) -> int:
        # Children leave this function by an exception. So there must be nothing here that cleans up behind itself.
        self._notifier.ready(f"keeping {len(self._places)} worker processes")
        while not self._is_over():
            for place in self._places:
                self._look_after(place)
            self._replace_grown()
            self._notifier.heartbeat()
            self._parent.wait(min(TICK_SECONDS, self._notifier.heartbeat_interval or TICK_SECONDS))
        return max(place.status for place in self._places)

    def _is_over(self) -> bool:
        return all(place.is_refused for place in self._places) or all(
            place.pid is None and (self._parent.stops or not place.is_wanted) for place in self._places
        )

    def _look_after(self, place: _Place) -> None:
        """Start the process if it is due, pass signals on, and note its end."""
        if place.pid is None:
            if place.is_wanted and not self._parent.stops and time.monotonic() >= place.due_at:
                place.pid, place.signals, place.began_at = self._start(place.index), 0, time.monotonic()
            return
        if self._parent.stops and not place.signals:
            self._notifier.stopping("stopping its worker processes")
        place.stop(self._parent.stops)
        pid, status = os.waitpid(place.pid, os.WNOHANG)
        if pid:
            self._ended(place, exit_status(os.waitstatus_to_exitcode(status)))

    def _ended(self, place: _Place, status: int) -> None:
        if place.signals and status == _KILLED_BY_SIGTERM:
            status = 0  # the signal came before the process could handle it: it had not begun any work
        place.pid, place.status = None, status
        place.is_wanted = status != 0 or place.signals > 0 or not self._is_burst
        if self._parent.stops or not place.is_wanted or place.signals:
            return
        if time.monotonic() - place.began_at > HEALTHY_AFTER_SECONDS:
            place.pause = FIRST_RESTART_SECONDS
        words = "worker process %d died (status %d), starting another in %.1f s"
        logger.error(words, place.index + 1, status, place.pause)
        place.due_at = time.monotonic() + place.pause
        place.pause = min(place.pause * 2, LAST_RESTART_SECONDS)

    def _replace_grown(self) -> None:
        """Let a process that has grown too large end its runs, one process at a time."""
        if self._max_memory is None or not all(place.is_settled for place in self._places if place.is_wanted):
            return
        for place in self._places:
            megabytes = resident_memory(place.pid) // MEGABYTE if place.pid else 0
            if megabytes > self._max_memory:
                words = "worker process %d takes %d MB: it ends its runs, then another takes its place"
                logger.warning(words, place.index + 1, megabytes)
                place.stop(1)
                return
