"""The application of the fault tests.

Its handler logs its effects to a file, independently of the runtime. Environment
variables configure the process:

FAULTS_EFFECTS       The directory of the log files.
FAULTS_CONCURRENCY   The worker's concurrency.
FAULTS_GRACE         The worker's grace period, in seconds.
FAULTS_DIE           When to kill the process. `settle:after:3` is after the third settle.
FAULTS_CLOCK         The offset of the wall clock, in seconds.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import time
from collections.abc import Awaitable, Callable
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from pydantic import BaseModel

import actorjobs as aj
from actorjobs._brokers.rabbitmq.notifications import Publisher
from actorjobs._store.execution.attempts import Attempts
from actorjobs._store.execution.dispatches import Dispatches
from actorjobs._support.clock import SystemClock

WALL = time.time
"""The real wall clock, unaffected by `FAULTS_CLOCK`."""
_files: dict[Path, int] = {}
effects = Path(os.environ.get("FAULTS_EFFECTS", "/tmp"))


class Work(BaseModel):
    """Instructions to work for `seconds`, fail `failures` times first, or misbehave."""

    seconds: float = 0.0
    failures: int = 0
    blocks: float = 0.0
    """Seconds for which to block the event loop."""
    crashes: bool = False


def log_effect(event: str, ctx: aj.JobContext) -> None:
    if effects not in _files:
        _files[effects] = os.open(effects / f"{os.getpid()}.jsonl", os.O_APPEND | os.O_CREAT | os.O_WRONLY)
    line = {"event": event, "run": ctx.run_id, "attempt": ctx.attempt, "pid": os.getpid()}
    line |= {"mono": time.monotonic(), "wall": WALL()}
    os.write(_files[effects], json.dumps(line).encode() + b"\n")


@aj.job("faults:work", queue="work", retry=aj.Retry(attempts=4, backoff=aj.Fixed(0.5)))
async def work(payload: Work, ctx: aj.JobContext) -> str:
    log_effect("start", ctx)
    try:
        if payload.crashes:
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(payload.blocks)
        deadline = time.monotonic() + payload.seconds
        while (left := deadline - time.monotonic()) > 0:
            await asyncio.sleep(min(0.1, left))
            log_effect("tick", ctx)
        if ctx.failures < payload.failures:
            raise RuntimeError("injected failure")
    except asyncio.CancelledError:
        log_effect("canceled", ctx)
        raise
    log_effect("end", ctx)
    return f"{ctx.run_id}/{ctx.attempt}"


@aj.job("faults:uninterruptible", queue="work")
def uninterruptible(ctx: aj.JobContext) -> None:
    """Keep working in a thread for as long as the first attempt's process lives."""
    log_effect("start", ctx)
    while ctx.attempt == 1:
        time.sleep(0.02)
        log_effect("tick", ctx)


def make_runtime(**options: Any) -> aj.Runtime:
    concurrency = int(os.environ.get("FAULTS_CONCURRENCY", "10"))
    options = {"queues": {"work": concurrency}, "grace": float(os.environ.get("FAULTS_GRACE", "5"))} | options
    return aj.Runtime(jobs=[work, uninterruptible], **options)


AsyncMethod = Callable[..., Awaitable[Any]]


def kill_on_call(method: AsyncMethod, *, when: str, number: int) -> AsyncMethod:
    """Wrap a method so that the process is killed before or after call number `number`."""
    calls = 0

    async def wrapper(*args: Any, **options: Any) -> Any:
        nonlocal calls
        calls += 1
        if calls == number and when == "before":
            os.kill(os.getpid(), signal.SIGKILL)
        result = await method(*args, **options)
        if calls >= number and when == "after":
            await asyncio.sleep(0.02)  # Let buffered writes reach the network.
            os.kill(os.getpid(), signal.SIGKILL)
        return result

    return wrapper


def install_kill_point(spec: str) -> None:
    name, when, number = spec.split(":")
    owners: dict[str, Any] = {"_publish": Publisher, "insert": Dispatches}
    owner = owners.get(name, Attempts)
    setattr(owner, name, kill_on_call(getattr(owner, name), when=when, number=int(number)))


if "FAULTS_DIE" in os.environ:
    install_kill_point(os.environ["FAULTS_DIE"])
if "FAULTS_CLOCK" in os.environ:
    offset = float(os.environ["FAULTS_CLOCK"])
    real_now: Callable[[SystemClock], datetime] = SystemClock.now
    SystemClock.now = lambda clock: real_now(clock) + timedelta(seconds=offset)  # type: ignore[method-assign]
    time.time = lambda: WALL() + offset

runtime = make_runtime()
