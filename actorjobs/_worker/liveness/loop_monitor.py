"""Measure the event loop's lag from another thread, and name the run that blocks it."""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from types import FrameType
from typing import Any

from actorjobs._compat.asyncio import find_callback_context
from actorjobs._compat.frames import format_thread_stack, inspect_threads
from actorjobs._support.debugger import detect_pause

logger = logging.getLogger("actorjobs.worker")

TICK_SECONDS = 0.25
WARN_AFTER_SECONDS = 1.0
STUCK_AFTER_SECONDS = 300.0
PROCESS_PAUSE_SECONDS = 60.0
STACK_FRAMES = 8

FindBlockingRun = Callable[[Context | None, str | None], tuple[str, str] | None]
"""A function that maps a task's context or name to its run ID and job name."""


class LoopMonitor:
    """A timer on the current event loop, whose lateness another thread checks."""

    def __init__(self, find_blocking_run: FindBlockingRun) -> None:
        self._find_blocking_run = find_blocking_run
        self._loop = asyncio.get_running_loop()
        self._thread_id = threading.get_ident()
        self._peak_lag = self._warned_lag = 0.0

    def start(self) -> None:
        self._ticked_at = self._checked_at = time.monotonic()
        self._tick()

    def stop(self) -> None:
        self._timer.cancel()

    def _tick(self) -> None:
        self._peak_lag = max(self._peak_lag, self._lag)
        self._ticked_at = time.monotonic()
        self._timer = self._loop.call_later(TICK_SECONDS, self._tick)

    @property
    def _lag(self) -> float:
        return max(time.monotonic() - self._ticked_at - TICK_SECONDS, 0.0)

    @property
    def is_stuck(self) -> bool:
        """Whether the last check found the loop blocked for `STUCK_AFTER_SECONDS`."""
        return self._checked_at - self._ticked_at >= STUCK_AFTER_SECONDS

    def take_peak_lag(self) -> float:
        """Return the longest lag since the last call, in seconds."""
        peak, self._peak_lag = self._peak_lag, 0.0
        return max(peak, self._lag)

    def check(self) -> None:
        """Warn if the loop is blocked outside a debugger, and again each time the lag doubles."""
        now = time.monotonic()
        was_suspended = now - self._checked_at > PROCESS_PAUSE_SECONDS  # This thread was paused too.
        if detect_pause() or was_suspended:
            self._ticked_at = now
        self._checked_at = now
        lag = self._lag
        if lag < WARN_AFTER_SECONDS:
            self._warned_lag = 0.0
        elif lag >= 2 * self._warned_lag:
            self._warned_lag = lag
            culprit = self.find_culprit()
            logger.warning(
                "%s has blocked the event loop for %.1f s, so no other task can run. Stack:\n%s",
                f"Run {culprit[0]} ({culprit[1]})" if culprit else "Unidentified code",
                lag,
                format_thread_stack(self._thread_id, STACK_FRAMES),
            )

    def find_culprit(self) -> tuple[str, str] | None:
        """Return the ID and job of the run whose code the loop is executing."""
        with inspect_threads() as frames:
            context, name = _inspect_loop(self._loop, frames.get(self._thread_id))
        return self._find_blocking_run(context, name)


def _inspect_loop(loop: asyncio.AbstractEventLoop, frame: FrameType | None) -> tuple[Context | None, str | None]:
    """Return the context and name of the task running on another thread's loop.

    A loop written in C has no frame for its callback, so its current task is used instead.
    """
    if (context := find_callback_context(frame)) is not None:
        return context, None
    with suppress(Exception):
        task: Any = asyncio.current_task(loop)
        # `Task.get_context` was added in Python 3.12.
        return getattr(task, "get_context", lambda: None)(), task.get_name()
    return None, None
