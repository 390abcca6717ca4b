"""The limits of a child process, and whether it has come so near to them that another one should take its place."""

from __future__ import annotations

import errno
import math
import os
import resource
from typing import Final

from actorjobs import _codec as codec
from actorjobs.errors import InvalidOption

_NOTHING_LEFT: Final = frozenset({errno.ENOMEM, errno.EMFILE, errno.ENFILE})


class ResourceLimits:
    """Each is None if there is none."""

    def __init__(self, *, memory: int | None, cpu: float | None, files: int | None) -> None:
        self._memory = memory
        self._cpu = cpu
        self._files = files
        self._memory_before = self._files_before = 0

    def apply(self) -> None:
        """Apply the limits after the import of the application, which may need more."""
        self._memory_before, self._files_before = _address_space(), _open_files()
        if self._memory is not None:
            if self._memory_before >= self._memory:
                raise InvalidOption(
                    f"memory={self._memory:,} bytes is less than the {self._memory_before:,} that the child process "
                    "takes up before its first run"
                )
            _lower(resource.RLIMIT_AS, self._memory)
        if self._files is not None:
            _lower(resource.RLIMIT_NOFILE, self._files)

    def apply_cpu(self) -> None:
        """Allow so many more seconds of processor time, rounded up to whole ones."""
        if self._cpu is not None:
            usage = resource.getrusage(resource.RUSAGE_SELF)
            soft = math.ceil(usage.ru_utime + usage.ru_stime + self._cpu)
            hard = resource.getrlimit(resource.RLIMIT_CPU)[1]
            resource.setrlimit(resource.RLIMIT_CPU, (soft if hard == resource.RLIM_INFINITY else min(soft, hard), hard))

    def is_near_limit(self) -> bool:
        """Whether earlier runs have kept more than half of the memory or of the files that there were for runs."""
        return (self._memory is not None and 2 * _address_space() > self._memory_before + self._memory) or (
            self._files is not None and 2 * _open_files() > self._files_before + self._files
        )


def is_resource_error(error: BaseException) -> bool:
    """Whether there was no memory or no descriptor left: the next run might meet the same."""
    return any(
        isinstance(one, MemoryError) or (isinstance(one, OSError) and one.errno in _NOTHING_LEFT)
        for one in codec.walk_exceptions(error)
    )


def _lower(kind: int, value: int) -> None:
    """Lower both limits, so that the handler cannot raise them again. A tighter limit from outside stays."""
    hard = resource.getrlimit(kind)[1]
    value = value if hard == resource.RLIM_INFINITY else min(value, hard)
    resource.setrlimit(kind, (value, value))


def resident_memory(pid: int) -> int:
    """The bytes that a process has in memory; 0 if it has ended, or the system does not tell."""
    return _pages(str(pid), 1) * resource.getpagesize()


def _address_space() -> int:
    return _pages("self", 0) * resource.getpagesize()


def _pages(process: str, field: int) -> int:
    try:
        with open(f"/proc/{process}/statm") as file:
            return int(file.read().split()[field])
    except OSError:
        return 0


def _open_files() -> int:
    try:
        return len(os.listdir("/proc/self/fd"))
    except OSError:  # also when all are in use
        return 0
