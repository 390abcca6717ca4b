"""Job handlers shared by all systems. They do little except record their timing.

Async systems use the `async def` handlers. Thread- and process-based systems use the
`_blocking` ones.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.harness.plan import Plan
from benchmarks.harness.recorder import Recorder

IO_SECONDS = 0.01
HOLD_SECONDS = 120.0
RETRY_SECONDS = 1.0

_recorder: Recorder | None = None
_lock = threading.Lock()
"""Guards the creation of the recorder, since threads start their first runs together."""


class PlannedFailure(Exception):
    """The intentional failure of a first attempt."""


def recorder() -> Recorder:
    """Return this process's recorder."""
    return _recorder or _create_recorder()


def _create_recorder() -> Recorder:
    global _recorder
    with _lock:
        if _recorder is None:
            _recorder = Recorder(Path(Plan.current().directory))
        return _recorder


def _reset_recorder() -> None:
    global _recorder, _lock
    _recorder = None
    _lock = threading.Lock()


# A forked child writes to its own file.
os.register_at_fork(after_in_child=_reset_recorder)


async def noop(email: str, title: str) -> None:
    noop_blocking(email, title)


async def io(email: str, title: str) -> None:
    started = time.monotonic()
    await asyncio.sleep(IO_SECONDS)
    recorder().finished(started)


async def latency(due_at: float, email: str, title: str) -> None:
    latency_blocking(due_at, email, title)


async def retry(index: int, email: str, title: str) -> None:
    retry_blocking(index, email, title)


async def hold(email: str, title: str) -> None:
    """Occupy a concurrency slot until the worker is stopped."""
    recorder().finished(time.monotonic())
    await asyncio.sleep(HOLD_SECONDS)


def noop_blocking(email: str, title: str) -> None:
    recorder().finished(time.monotonic())


def io_blocking(email: str, title: str) -> None:
    started = time.monotonic()
    time.sleep(IO_SECONDS)
    recorder().finished(started)


def latency_blocking(due_at: float, email: str, title: str) -> None:
    recorder().finished(time.monotonic(), due_at)


def retry_blocking(index: int, email: str, title: str) -> None:
    """Fail the first attempt, and record the second as due one second later."""
    now = time.monotonic()
    failed_at = recorder().failed_at(index)
    if failed_at == 0.0:
        recorder().failed(index, now)
        raise PlannedFailure("The first attempt always fails.")
    recorder().finished(now, failed_at + RETRY_SECONDS)


ASYNC: dict[str, Callable[..., Any]] = {"noop": noop, "io": io, "latency": latency, "retry": retry}
BLOCKING: dict[str, Callable[..., Any]] = {
    "noop": noop_blocking,
    "io": io_blocking,
    "latency": latency_blocking,
    "retry": retry_blocking,
}
"""The handlers, keyed by the name under which systems register them."""
