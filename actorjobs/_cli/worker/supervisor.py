"""`actorjobs worker --processes N`: supervise N worker processes.

The supervisor imports the application once and then forks, so that its children share
the memory of the imported modules.
"""

from __future__ import annotations

import sys

assert sys.platform != "win32"

import logging
import os
import random
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass

from actorjobs._cli.exit_status import EXIT_USAGE
from actorjobs._cli.worker.exiting import flush_open_files
from actorjobs._cli.worker.forking import Parent, import_drivers
from actorjobs._cli.worker.process import WorkerOptions, exit_status, freeze_gc, run_worker
from actorjobs._cli.worker.systemd import SystemdNotifier
from actorjobs._isolation.child.resource_limits import resident_memory
from actorjobs._isolation.forking import find_fork_hazard
from actorjobs._model.retry import Exponential
from actorjobs._runtime.runtime import Runtime
from actorjobs.errors import InvalidOption

logger = logging.getLogger("actorjobs.worker")

RESTART_BACKOFF = Exponential(0.5, cap=30, jitter=0)
HEALTHY_AFTER_SECONDS = 30.0
STARTUP_SECONDS = 5.0
POLL_INTERVAL = 0.5
MEGABYTE = 1_000_000
_KILLED_BY_SIGTERM = 128 + signal.SIGTERM


def run_supervisor(runtime: Runtime, options: WorkerOptions, command: Callable[[int], list[str]]) -> int:
    """Supervise worker processes until a signal arrives, and return the worst status.

    If forking is unsafe, `command` builds the `actorjobs` arguments for the worker with
    a given index.

    Raises:
        InvalidOption: The supervisor's own memory use already reaches `max_memory`.
    """
    import_drivers(runtime.settings)
    megabytes = resident_memory(os.getpid()) // MEGABYTE
    if options.max_memory is not None and megabytes >= options.max_memory:
        raise InvalidOption(
            f"--max-memory {options.max_memory} is too low. Importing the application already uses {megabytes} MB."
        )
    hazard = find_fork_hazard()
    parent = Parent(options.processes)
    if hazard is None:
        flush_open_files()  # Otherwise each child would flush its own copy of the buffers.
        freeze_gc()
    else:
        logger.warning(
            "Not forking because %s. Each worker process will import the application separately and share no memory. "
            "Resources that are opened in Runtime(context=...) do not prevent forking.",
            hazard,
        )

    def start(index: int) -> int:
        if hazard is not None:
            return parent.spawn(index, command(index))
        return parent.fork(index, lambda: run_worker(runtime, options.for_process(index)))

    return _Supervisor(options, parent, start).run()


@dataclass(slots=True)
class _Slot:
    """The state of one worker process, kept across restarts."""

    index: int
    pid: int | None = None
    is_stopping: bool = False
    is_forced: bool = False
    """Whether the process has been told to skip its grace period."""
    status: int = 0
    should_run: bool = True
    started_at: float = 0.0
    restart_at: float = 0.0
    deaths: int = 0
    has_answered: bool = False
    frozen_seconds: float = 0.0

    @property
    def has_usage_error(self) -> bool:
        """Whether the process exited with a usage error, such as a port being in use."""
        return self.pid is None and self.status == EXIT_USAGE

    @property
    def is_stable(self) -> bool:
        """Whether the process has had time to start and is not being stopped."""
        return self.pid is not None and not self.is_stopping and time.monotonic() - self.started_at > STARTUP_SECONDS

    def stop(self) -> None:
        """Send SIGTERM, unless the process has already received it."""
        if self.pid is not None and not self.is_stopping:
            os.kill(self.pid, signal.SIGTERM)
            self.is_stopping = True


class _Supervisor:
    def __init__(self, options: WorkerOptions, parent: Parent, start: Callable[[int], int]) -> None:
        self._options = options
        self._pinged_at = time.monotonic()
        self._slots = [_Slot(index) for index in range(options.processes)]
        self._parent = parent
        self._start = start
        self._deadline = None if options.time_limit is None else time.monotonic() + options.time_limit
        self._is_out_of_time = False
        self._notifier = SystemdNotifier()

    def run(self) -> int:
        # Forked children unwind through this method with SystemExit, so it must not have cleanup code.
        self._notifier.ready(f"Supervisor started: processes={len(self._slots)}")
        while not self._is_finished():
            self._check_time_limit()
            for slot in self._slots:
                self._supervise(slot)
            self._recycle_oversized()
            self._kill_frozen()
            self._notifier.heartbeat()
            self._parent.wait(min(POLL_INTERVAL, self._notifier.heartbeat_interval or POLL_INTERVAL))
        return max(slot.status for slot in self._slots)

    def _check_time_limit(self) -> None:
        if self._deadline is not None and not self._stop_requests and time.monotonic() >= self._deadline:
            logger.info("Time limit reached; stopping worker processes")
            self._is_out_of_time = True

    @property
    def _stop_requests(self) -> int:
        """The number of signals to forward. The time limit stands in for the first."""
        return max(self._parent.stop_requests, int(self._is_out_of_time))

    def _is_finished(self) -> bool:
        if all(slot.has_usage_error for slot in self._slots):
            return True
        for slot in self._slots:
            will_start = slot.should_run and not self._stop_requests
            if slot.pid is not None or will_start:
                return False
        return True

    def _supervise(self, slot: _Slot) -> None:
        """Start the process if it is due, forward signals to it, and reap it on exit."""
        if slot.pid is None:
            if slot.should_run and not self._stop_requests and time.monotonic() >= slot.restart_at:
                self._parent.pipes[slot.index].ping()  # The process answers this as soon as it has started.
                slot.pid = self._start(slot.index)
                slot.is_stopping = False
                slot.has_answered = False
                slot.started_at = time.monotonic()
            return
        if self._stop_requests and not slot.is_stopping:
            self._notifier.stopping("Stopping worker processes")
            slot.stop()
        if self._stop_requests > 1 and not slot.is_forced:
            self._parent.pipes[slot.index].force_stop()
            slot.is_forced = True
        pid, status = os.waitpid(slot.pid, os.WNOHANG)
        if pid:
            self._on_exit(slot, exit_status(os.waitstatus_to_exitcode(status)))

    def _on_exit(self, slot: _Slot, status: int) -> None:
        if slot.is_stopping and status == _KILLED_BY_SIGTERM:
            status = 0  # The signal arrived before the handlers were installed, so no run had started.
        slot.pid = None
        slot.status = status
        slot.should_run = status != 0 or slot.is_stopping or not self._options.burst
        if self._stop_requests or not slot.should_run or slot.is_stopping:
            return
        if time.monotonic() - slot.started_at > HEALTHY_AFTER_SECONDS:
            slot.deaths = 0
        slot.deaths += 1
        backoff = RESTART_BACKOFF.after(slot.deaths, random.random)
        message = "Worker process %d died (status %d); restarting in %.1f s"
        logger.error(message, slot.index + 1, status, backoff)
        slot.restart_at = time.monotonic() + backoff

    def _kill_frozen(self) -> None:
        """Kill the processes that have not answered a ping within the freeze timeout."""
        timeout = self._options.freeze_timeout
        if timeout is None:
            return
        now = time.monotonic()
        elapsed = min(now - self._pinged_at, 2 * POLL_INTERVAL)  # The supervisor may have been paused too.
        self._pinged_at = now
        for slot in self._slots:
            if slot.pid is None:
                continue
            if self._parent.pipes[slot.index].ping():
                slot.has_answered = True
                slot.frozen_seconds = 0.0
            elif slot.has_answered:  # Importing the application may take any length of time.
                slot.frozen_seconds += elapsed
            if slot.frozen_seconds >= timeout:
                logger.error("Worker process %d has been frozen for %g s; killing it", slot.index + 1, timeout)
                slot.frozen_seconds = 0.0
                os.killpg(slot.pid, signal.SIGKILL)  # Its subprocesses would overlap with the next attempts.

    def _recycle_oversized(self) -> None:
        """Gracefully restart processes that exceed the memory limit, one at a time."""
        if self._options.max_memory is None or not all(slot.is_stable for slot in self._slots if slot.should_run):
            return
        for slot in self._slots:
            megabytes = resident_memory(slot.pid) // MEGABYTE if slot.pid else 0
            if megabytes > self._options.max_memory:
                message = "Worker process %d is using %d MB; restarting it after its runs finish"
                logger.warning(message, slot.index + 1, megabytes)
                self._parent.pipes[slot.index].report_over_memory()
                slot.stop()
                return
