"""An application that reports what its child processes inherit.

Only worker processes import it, from a copy in their working directory. The variable
`AT_IMPORT` holds extra code to run at import time.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import ctypes
import fcntl
import gc
import logging
import os
import random
import resource
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import actorjobs as aj
from actorjobs._model.run import new_id


def record_pid(file: str) -> None:
    with open(file, "a") as pids:
        pids.write(f"{os.getpid()}\n")


def on_signal(number: int, frame: object) -> None: ...


record_pid("imports")
atexit.register(record_pid, "exits")
signal.signal(signal.SIGUSR1, on_signal)
directory = tempfile.TemporaryDirectory()
temporary_file = tempfile.NamedTemporaryFile()  # noqa: SIM115
source = open(__file__, "rb", buffering=0)  # noqa: SIM115
source.read(3)
written = open("written", "a")  # noqa: SIM115
written.write("imported\n")
print("printed at import")
ctypes.CDLL(None).puts(b"printed by C at import")
logger = logging.getLogger("shop")
logger.addHandler(logging.FileHandler("log"))
audit_handler = logging.FileHandler("audit")
audit_handler.addFilter(lambda _record: aj.current_context() is not None)  # This would raise in the worker.
audit_logger = logging.getLogger("audit")
audit_logger.addHandler(audit_handler)
audit_logger.propagate = False
earlier_runs: list[str] = []
exec(os.environ.get("AT_IMPORT", ""))


def describe() -> dict[str, Any]:
    descriptors: list[str] = []
    for fd in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            descriptors += [os.readlink(f"/proc/self/fd/{fd}")] if fd not in ("1", "2") else []
    numpy = sys.modules.get("numpy")
    return {
        "pid": os.getpid(),
        "parent": os.getppid(),
        "descriptors": descriptors,
        "earlier_runs": earlier_runs[:-1],
        "is_runtime_open": runtime.is_open,
        "is_frozen": gc.get_freeze_count() > 0,
        "has_temporary_files": os.path.isdir(directory.name) and os.path.exists(temporary_file.name),
        "read": source.read(14).decode(),
        "random": [random.random(), new_id()[-12:], *([numpy.random.random()] if numpy else [])],
        "product": numpy and float((numpy.ones((300, 300)) @ numpy.ones((300, 300))).sum()),
        "blocked_signals": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, ())),
        "has_handlers": [signal.getsignal(signal.SIGUSR1) is on_signal, signal.getsignal(signal.SIGCHLD) != 0],
        "is_locked": False,
        "notify_socket": os.environ.get("NOTIFY_SOCKET"),
    }


def perform(action: str) -> dict[str, Any]:
    """Describe this process. `hold` and `spin` first start a subprocess and wait."""
    earlier_runs.append(action)
    description = describe()
    try:
        fcntl.flock(written, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        description["is_locked"] = True
    if action == "write":
        written.write("performed\n")
        logger.warning("logged")
        audit_logger.warning("audited")
        atexit.register(record_pid, "child-exits")
    elif action in ("hold", "spin"):
        sleeper = subprocess.Popen(["sleep", "600"])
        Path(f"{os.getpid()}-{sleeper.pid}.running").touch()
        if action == "spin":
            ctypes.PyDLL(None).sleep(600)  # This holds the GIL, so no other thread can run.
        while not os.path.exists("release"):
            time.sleep(0.01)
    return description


ONCE = aj.Retry(attempts=1)


@aj.job("fork:reused", isolation="process", retry=ONCE)
def reused(action: str) -> dict[str, Any]:
    return perform(action)


@aj.job("fork:fresh", isolation=aj.Process(recycle_after=1), retry=ONCE)
def fresh(action: str) -> dict[str, Any]:
    return perform(action)


@aj.job("fork:spawned", isolation=aj.Process(start_method="spawn"), retry=ONCE)
def spawned(action: str) -> dict[str, Any]:
    return perform(action)


@aj.job("fork:limited", isolation=aj.Process(memory=256 * 1024**2, cpu=1), retry=ONCE)
def limited(action: str) -> dict[str, Any]:
    return {"cpu": resource.getrlimit(resource.RLIMIT_CPU)[0], "memory": resource.getrlimit(resource.RLIMIT_DATA)[0]}


runtime = aj.Runtime(jobs=[reused, fresh, spawned, limited], queues={"default": 4})


async def embed() -> None:
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    async with runtime:
        await stop.wait()


if __name__ == "__main__":
    asyncio.run(embed())
