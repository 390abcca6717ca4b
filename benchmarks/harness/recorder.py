"""Record run timings in one file per process, costing about a microsecond each.

The files are memory-mapped, so recording adds no system call to the measured system.
Times are in seconds on the monotonic clock, which all processes on a machine share.
"""

from __future__ import annotations

import mmap
import os
import struct
import threading
import time
from dataclasses import dataclass
from pathlib import Path

_COUNT = struct.Struct("Q")
_RUN = struct.Struct("ddd")
_TIMESTAMP = struct.Struct("d")
CAPACITY = 500_000
"""The maximum number of runs per process. The files are sparse, so unused space is free."""
_FAILURES = "failures"


@dataclass(frozen=True, slots=True)
class Run:
    """The timing of a finished run. `due_at` is 0 if the run had no due time."""

    due_at: float
    started: float
    finished: float

    @property
    def lateness(self) -> float:
        """The seconds from the due time to the start, negative for an early start."""
        return self.started - self.due_at


class Recorder:
    """A thread-safe writer for the runs of one process."""

    def __init__(self, directory: Path) -> None:
        self._map = _map_file(directory / f"{os.getpid()}.runs", _COUNT.size + CAPACITY * _RUN.size)
        self._failures = _map_file(directory / _FAILURES, CAPACITY * _TIMESTAMP.size)
        self._lock = threading.Lock()
        self._count = 0

    def finished(self, started: float, due_at: float = 0.0) -> None:
        """Record a run that began at `started` and has just finished."""
        with self._lock:
            _RUN.pack_into(self._map, _COUNT.size + self._count * _RUN.size, due_at, started, time.monotonic())
            self._count += 1
            _COUNT.pack_into(self._map, 0, self._count)

    def failed_at(self, index: int) -> float:
        """Return the time at which run `index` failed in any process, or 0 if it has not."""
        timestamp: float = _TIMESTAMP.unpack_from(self._failures, index * _TIMESTAMP.size)[0]
        return timestamp

    def failed(self, index: int, at: float) -> None:
        _TIMESTAMP.pack_into(self._failures, index * _TIMESTAMP.size, at)


class Recording:
    """A reader for the files of all recorders in a directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def count(self) -> int:
        """Return the number of finished runs. This is cheap enough to poll."""
        return sum(_count(path) for path in self._directory.glob("*.runs"))

    def runs(self) -> list[Run]:
        """Return all finished runs, ordered by start time."""
        runs = [run for path in self._directory.glob("*.runs") for run in _read_runs(path)]
        return sorted(runs, key=lambda run: run.started)


def _count(path: Path) -> int:
    with path.open("rb") as file:
        head = file.read(_COUNT.size)
    return 0 if len(head) < _COUNT.size else int(_COUNT.unpack(head)[0])


def _read_runs(path: Path) -> list[Run]:
    count = _count(path)
    with path.open("rb") as file:
        file.seek(_COUNT.size)
        return [Run(*fields) for fields in _RUN.iter_unpack(file.read(count * _RUN.size))]


def _map_file(path: Path, size: int) -> mmap.mmap:
    with path.open("a+b") as file:
        file.truncate(size)
        return mmap.mmap(file.fileno(), size)
