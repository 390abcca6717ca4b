"""The application that the systemd tests run."""

from __future__ import annotations

import os
import signal
import tempfile
import time

import actorjobs as aj


@aj.job("unit:block", queue="unit")
async def block(seconds: float) -> None:
    """Block the event loop."""
    time.sleep(seconds)


@aj.job("unit:inherited", queue="unit")
async def inherited() -> list[str]:
    return [name for name in os.environ if name.startswith(("NOTIFY_", "WATCHDOG_"))]


@aj.job("unit:crash", queue="unit")
async def crash(ctx: aj.JobContext) -> int:
    """Leave a temporary file and kill the worker, and then return the number of the next attempt."""
    if ctx.attempt == 1:
        tempfile.mkstemp(prefix="leftover-")
        os.kill(os.getpid(), signal.SIGKILL)
    return ctx.attempt


runtime = aj.Runtime(jobs=[block, crash, inherited])
