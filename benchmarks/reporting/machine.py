"""Read process statistics and machine details. Some figures require Linux."""

from __future__ import annotations

import os
import platform
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil


@dataclass(frozen=True, slots=True)
class Cpu:
    """The CPU seconds used by each process tree, or 0 if the process is absent."""

    worker: float
    broker: float
    database: float

    def since(self, earlier: Cpu) -> Cpu:
        return Cpu(self.worker - earlier.worker, self.broker - earlier.broker, self.database - earlier.database)


def process_tree(root: int) -> list[int]:
    """Return the PIDs of a process and all of its descendants."""
    try:
        return [root, *(child.pid for child in psutil.Process(root).children(recursive=True))]
    except psutil.NoSuchProcess:
        return []


def cpu(*, worker: int | None, broker: int | None, database: int | None) -> Cpu:
    """Return the CPU time that these process trees have used so far."""
    return Cpu(*(0.0 if root is None else precise_cpu_seconds(root) for root in (worker, broker, database)))


def precise_cpu_seconds(*roots: int) -> float:
    """Return the CPU seconds of some process trees, without rounding to clock ticks.

    Only the time of exited descendants is still rounded.
    """
    seconds = 0.0
    for pid in (pid for root in roots for pid in process_tree(root)):
        with suppress(OSError, psutil.NoSuchProcess):
            clock = (~pid << 3) | 2  # The ID that clock_getcpuclockid(3) returns.
            times = psutil.Process(pid).cpu_times()
            seconds += time.clock_gettime(clock) + times.children_user + times.children_system
    return seconds


def voluntary_switches(root: int) -> dict[str, int]:
    """Return how often each thread of a process tree has blocked, keyed by thread ID."""
    threads = [path for pid in process_tree(root) for path in Path(f"/proc/{pid}/task").glob("*")]
    counts = {thread.name: _value(f"{thread}/status", "voluntary_ctxt_switches") for thread in threads}
    return {thread: int(count) for thread, count in counts.items() if count}


def find_listener(port: int) -> int | None:
    """Return the lowest PID among the processes that listen on `port`.

    The result is `None` if the server runs on another machine or as another user.
    """
    for process in psutil.process_iter(["net_connections"], ad_value=()):  # In the order of their PIDs.
        sockets = process.info["net_connections"]
        if any(sock.status == psutil.CONN_LISTEN and sock.laddr.port == port for sock in sockets):
            return process.pid
    return None


def _lines(path: Path) -> list[str]:
    try:
        return path.read_text(encoding="utf-8").splitlines()
    except OSError:
        return []


def resident_megabytes(pid: int) -> float:
    """Return the resident memory of one process. A sum of these would count shared memory repeatedly."""
    return _megabytes(f"/proc/{pid}/status", "VmRSS")


def proportional_megabytes(root: int) -> float:
    """Return the tree's proportional set size, which counts shared memory only once."""
    return sum(_megabytes(f"/proc/{pid}/smaps_rollup", "Pss") for pid in process_tree(root))


def anonymous_megabytes(root: int) -> float:
    """Return the tree's memory without mapped files, counting shared pages only once."""
    return sum(_megabytes(f"/proc/{pid}/smaps_rollup", "Pss_Anon") for pid in process_tree(root))


def _megabytes(file: str, name: str) -> float:
    kilobytes = _value(file, name)
    return int(kilobytes.split()[0]) / 1024 if kilobytes else 0.0


def _value(file: str, name: str) -> str:
    """Return a field of a `name: value` file, or an empty string if it is missing."""
    lines = (line.partition(":") for line in _lines(Path(file)))
    return next((value.strip() for key, _, value in lines if key.strip() == name), "")


def describe() -> dict[str, Any]:
    """Return the machine details needed to interpret results."""
    return {
        "cores": os.cpu_count(),
        "processor": _value("/proc/cpuinfo", "model name") or "unknown",
        "memory": _value("/proc/meminfo", "MemTotal") or "unknown",
        "python": platform.python_version(),
        "system": f"{platform.system()} {platform.release()} {platform.machine()}",
        "load": [round(value, 2) for value in os.getloadavg()],
    }
