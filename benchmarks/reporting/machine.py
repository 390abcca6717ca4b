"""Read process statistics and machine details from /proc."""

from __future__ import annotations

import os
import platform
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

_TICKS = os.sysconf("SC_CLK_TCK")
_TCP_LISTEN = "0A"
"""The state of a listening socket in /proc/net/tcp."""


@dataclass(frozen=True, slots=True)
class Process:
    """A process and its CPU seconds. `children` covers only reaped child processes."""

    command: str
    parent: int
    cpu: float
    children: float


@dataclass(frozen=True, slots=True)
class Cpu:
    """The CPU seconds used by each process tree, or 0 if the process is absent."""

    worker: float
    broker: float
    database: float

    def since(self, earlier: Cpu) -> Cpu:
        return Cpu(self.worker - earlier.worker, self.broker - earlier.broker, self.database - earlier.database)


def parse_stat(text: str) -> Process:
    """Parse /proc/<pid>/stat, whose command field may contain spaces and parentheses."""
    opening = text.index("(")
    closing = text.rindex(")")
    fields = text[closing + 2 :].split()
    user, system, dead_user, dead_system = (int(field) / _TICKS for field in fields[11:15])
    return Process(text[opening + 1 : closing], int(fields[1]), user + system, dead_user + dead_system)


def processes() -> dict[int, Process]:
    """Return all processes on this machine, keyed by PID."""
    by_pid: dict[int, Process] = {}
    for path in Path("/proc").iterdir():
        if path.name.isdigit():
            with suppress(OSError):  # The process may have exited.
                by_pid[int(path.name)] = parse_stat((path / "stat").read_text(encoding="utf-8", errors="replace"))
    return by_pid


def process_tree(root: int, all_processes: Mapping[int, Process]) -> list[int]:
    """Return the PIDs of a process and all of its descendants."""
    pids: list[int] = []
    pending = [root]
    while pending:
        pid = pending.pop()
        if pid in all_processes:
            pids.append(pid)
            pending += [child for child, process in all_processes.items() if process.parent == pid]
    return pids


def cpu_seconds(root: int | None, all_processes: Mapping[int, Process]) -> float:
    """Return the CPU seconds of a process tree, including exited descendants."""
    pids = [] if root is None else process_tree(root, all_processes)
    return sum(all_processes[pid].cpu + all_processes[pid].children for pid in pids)


def cpu(*, worker: int | None, broker: int | None, database: int | None) -> Cpu:
    """Return the CPU time that these process trees have used so far."""
    now = processes()
    return Cpu(cpu_seconds(worker, now), cpu_seconds(broker, now), cpu_seconds(database, now))


def precise_cpu_seconds(*roots: int) -> float:
    """Return the CPU seconds of some process trees, without rounding to clock ticks.

    Only the time of exited descendants is still rounded.
    """
    all_processes = processes()
    seconds = 0.0
    for pid in (pid for root in roots for pid in process_tree(root, all_processes)):
        with suppress(OSError):  # The process may have exited.
            clock = (~pid << 3) | 2  # The ID that clock_getcpuclockid(3) returns.
            seconds += time.clock_gettime(clock) + all_processes[pid].children
    return seconds


def voluntary_switches(root: int) -> dict[str, int]:
    """Return how often each thread of a process tree has blocked, keyed by thread ID."""
    threads = [path for pid in process_tree(root, processes()) for path in Path(f"/proc/{pid}/task").glob("*")]
    counts = {thread.name: _value(f"{thread}/status", "voluntary_ctxt_switches") for thread in threads}
    return {thread: int(count) for thread, count in counts.items() if count}


def find_listener(port: int) -> int | None:
    """Return the lowest PID among the processes that listen on `port`.

    The result is `None` if the server runs on another machine or as another user.
    """
    sockets = {f"socket:[{inode}]" for inode in _listening(port)}
    holders = [pid for pid in processes() if sockets & set(_open_files(pid))] if sockets else []
    return min(holders, default=None)


def _listening(port: int) -> set[str]:
    lines = [line.split() for path in ("tcp", "tcp6") for line in _lines(Path("/proc/net") / path)[1:]]
    return {line[9] for line in lines if line[3] == _TCP_LISTEN and int(line[1].rsplit(":", 1)[1], 16) == port}


def _lines(path: Path) -> list[str]:
    try:
        return path.read_text(encoding="utf-8").splitlines()
    except OSError:
        return []


def _open_files(pid: int) -> Iterator[str]:
    with suppress(OSError):  # The process may have exited or belong to another user.
        for path in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                yield str(path.readlink())


def peak_megabytes(root: int) -> float:
    """Return the sum of the peak resident memory of each process in the tree."""
    return sum(_status(pid, "VmHWM") for pid in process_tree(root, processes()))


def megabytes(root: int) -> float:
    """Return the current resident memory of the process tree."""
    return sum(_status(pid, "VmRSS") for pid in process_tree(root, processes()))


def proportional_megabytes(root: int) -> float:
    """Return the tree's proportional set size, which counts shared memory only once."""
    return sum(_megabytes(f"/proc/{pid}/smaps_rollup", "Pss") for pid in process_tree(root, processes()))


def anonymous_megabytes(root: int) -> float:
    """Return the tree's memory without mapped files, counting shared pages only once."""
    return sum(_megabytes(f"/proc/{pid}/smaps_rollup", "Pss_Anon") for pid in process_tree(root, processes()))


def _status(pid: int, name: str) -> float:
    return _megabytes(f"/proc/{pid}/status", name)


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
