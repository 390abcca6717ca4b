"""Remove the sources of nondeterminism that a virtual clock leaves.

These are real-time timers and throttles, the timing of threads, and random IDs.
"""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from itertools import count
from random import Random
from typing import Any, TypeVar

import pytest

T = TypeVar("T")

FIRST_ID_NANOSECONDS = 1_893_456_000 * 10**9
"""The start of a virtual clock."""
ITERATION_SECONDS = 1e-5
"""The time that an iteration of the event loop takes."""
MAX_ITERATIONS = 100_000
"""The number of iterations after which each takes much longer, so that a livelock times out."""


class _Selector(selectors.SelectSelector):
    """A selector that skips ahead instead of waiting."""

    now = 0.0
    iterations = 0

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "Every task is waiting for another task."
        self.iterations += 1
        self.now += max(timeout, ITERATION_SECONDS if self.iterations < MAX_ITERATIONS else 0.01)
        return []


async def _run_in_thread(function: Callable[..., T], *args: Any, **_options: Any) -> T:
    """Call a function in another thread, and block the event loop until it returns."""
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(copy_context().run, function, *args).result()


def run_deterministically(main: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that does no I/O, in the same way every time."""
    selector = _Selector()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("time.monotonic", lambda: selector.now)
        patch.setattr("anyio.to_thread.run_sync", _run_in_thread)
        patch.setattr("asyncio.to_thread", _run_in_thread)
        patch.setattr("actorjobs._support.platform.time_ns", count(FIRST_ID_NANOSECONDS, 1000).__next__)
        patch.setattr("actorjobs._model.run._random_bits", Random(0).getrandbits)
        with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selector)) as runner:
            return runner.run(main)
