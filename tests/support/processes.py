"""Inspect other processes."""

from __future__ import annotations

import psutil


def is_alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return psutil.Process(pid).status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)
    except psutil.NoSuchProcess:
        return False


def children_of(pid: int) -> list[int]:
    """Return the IDs of the direct children of a process."""
    return sorted(process.pid for process in psutil.process_iter(["ppid"]) if process.info["ppid"] == pid)
