"""Inspect other processes through /proc on Linux and `ps` elsewhere."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path


def is_alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    status = _read_stat(pid) if sys.platform == "linux" else _run_ps("-o", "stat=", "-p", str(pid))
    return bool(status) and status[0][0] not in "ZX"


def children_of(pid: int) -> list[int]:
    """Return the IDs of the direct children of a process."""
    if sys.platform == "linux":
        pids = (int(path.name) for path in Path("/proc").glob("[0-9]*"))
        return sorted(child for child in pids if _read_stat(child)[1:2] == [str(pid)])
    fields = [int(field) for field in _run_ps("-A", "-o", "pid=", "-o", "ppid=")]
    return sorted(child for child, parent in zip(fields[::2], fields[1::2], strict=True) if parent == pid)


def _read_stat(pid: int) -> list[str]:
    """Return the fields after the command name: state, parent ID, and so on."""
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].decode().split()
    except OSError:
        return []


def _run_ps(*arguments: str) -> list[str]:
    return subprocess.run(["ps", *arguments], capture_output=True, text=True, check=False).stdout.split()
