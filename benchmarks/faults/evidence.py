"""The handlers that every system runs, and the evidence that they append to a file.

The file is in the working directory, outside the system under test. Peers import this
module, so it must use only the standard library.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Literal, NamedTuple, cast

EVIDENCE_FILE = "evidence.log"
RELEASE_FILE = "released"
TICK_SECONDS = 0.25

VICTIM = "worker-a"
SURVIVOR = "worker-b"

WARMUP = "warmup"
"""The prefix of jobs that only prove that a worker is ready."""
LONG = "long"
"""The prefix of jobs that keep running on the victim until the release file exists."""
POISON = "poison"
"""The job that kills its process."""

Kind = Literal["send", "accept", "reject", "start", "tick", "end", "cancel", "ready"]


class Event(NamedTuple):
    """A line of evidence. `execution` identifies one call of a handler."""

    kind: Kind
    job: str
    execution: str
    host: str
    at: float


def record(kind: Kind, job: str, execution: str = "-") -> None:
    """Append an event with a single unbuffered write, which survives SIGKILL."""
    with open(EVIDENCE_FILE, "ab", buffering=0) as file:
        file.write(f"{kind} {job} {execution} {socket.gethostname()} {time.time():.4f}\n".encode())


def read_events(path: Path, offset: int = 0) -> tuple[list[Event], int]:
    """Return the complete events after a byte offset, and the offset of the next event."""
    with path.open("rb") as file:
        file.seek(offset)
        data = file.read()
    size = data.rfind(b"\n") + 1
    rows = (line.split() for line in data[:size].decode().splitlines())
    events = [Event(cast("Kind", kind), job, execution, host, float(at)) for kind, job, execution, host, at in rows]
    return events, offset + size


async def perform(job: str, seconds: float) -> None:
    execution = os.urandom(6).hex()
    try:
        for pause in _work(job, execution, seconds):
            await asyncio.sleep(pause)
    except asyncio.CancelledError:
        record("cancel", job, execution)
        raise


def perform_blocking(job: str, seconds: float) -> None:
    for pause in _work(job, os.urandom(6).hex(), seconds):
        time.sleep(pause)


def _work(job: str, execution: str, seconds: float) -> Iterator[float]:
    """Record an execution, and yield each time that the handler must sleep."""
    record("start", job, execution)
    is_held = job.startswith(LONG) and socket.gethostname() == VICTIM
    # Count ticks instead of reading the clock, so that a frozen handler still has work left.
    ticks = round(seconds / TICK_SECONDS)
    while ticks > 0 or (is_held and not Path(RELEASE_FILE).exists()):
        yield TICK_SECONDS
        record("tick", job, execution)
        ticks -= 1
    if job == POISON:
        os.kill(os.getpid(), signal.SIGKILL)  # As the kernel does when it runs out of memory.
    record("end", job, execution)
