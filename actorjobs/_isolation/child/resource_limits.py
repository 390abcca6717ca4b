"""Apply a child process's resource limits, and detect when it should be recycled."""

from __future__ import annotations

import errno
import math
import os
import resource
from typing import Final

from actorjobs import _codec as codec
from actorjobs.errors import InvalidOption

_EXHAUSTION_ERRNOS: Final = frozenset({errno.ENOMEM, errno.EMFILE, errno.ENFILE})


class ResourceLimits:
    """The memory, CPU time, and open file limits of a child. `None` means no limit."""

    def __init__(self, *, memory: int | None, cpu: float | None, files: int | None) -> None:
        self._memory = memory
        self._cpu = cpu
        self._files = files
        self._baseline_memory = 0
        self._baseline_files = 0

    def apply(self) -> None:
        """Apply the memory and open file limits.

        Call this after importing the application, because the import may need more than
        the limits allow.

        Raises:
            InvalidOption: The process already uses at least the memory limit.
        """
        self.measure_baseline()
        if self._memory is not None:
            if self._baseline_memory >= self._memory:
                raise InvalidOption(
                    f"Expected memory= to exceed the {self._baseline_memory:,} bytes that the child process uses "
                    f"before its first run, got {self._memory:,}. Increase the limit."
                )
            _lower_limit(resource.RLIMIT_AS, self._memory)
        if self._files is not None:
            _lower_limit(resource.RLIMIT_NOFILE, self._files)

    def measure_baseline(self) -> None:
        """Record the current usage, which `is_near_limit` does not count as leaked."""
        self._baseline_memory = _read_address_space()
        self._baseline_files = _count_open_files()

    def apply_cpu(self) -> None:
        """Allow another `cpu` seconds of CPU time, rounded up to a whole second."""
        if self._cpu is not None:
            usage = resource.getrusage(resource.RUSAGE_SELF)
            soft = math.ceil(usage.ru_utime + usage.ru_stime + self._cpu)
            hard = resource.getrlimit(resource.RLIMIT_CPU)[1]
            resource.setrlimit(resource.RLIMIT_CPU, (soft if hard == resource.RLIM_INFINITY else min(soft, hard), hard))

    def is_near_limit(self) -> bool:
        """Return whether earlier runs leaked over half of the spare memory or files."""
        return (self._memory is not None and 2 * _read_address_space() > self._baseline_memory + self._memory) or (
            self._files is not None and 2 * _count_open_files() > self._baseline_files + self._files
        )


def is_resource_error(error: BaseException) -> bool:
    """Return whether memory or descriptors ran out, which could affect the next run."""
    return any(
        isinstance(cause, MemoryError) or (isinstance(cause, OSError) and cause.errno in _EXHAUSTION_ERRNOS)
        for cause in codec.walk_exceptions(error)
    )


def _lower_limit(kind: int, value: int) -> None:
    """Lower the soft and hard limits, so that the handler cannot raise them again.

    An existing hard limit that is lower stays in effect.
    """
    hard = resource.getrlimit(kind)[1]
    value = value if hard == resource.RLIM_INFINITY else min(value, hard)
    resource.setrlimit(kind, (value, value))


def resident_memory(pid: int) -> int:
    """Return a process's resident memory in bytes, or 0 if it cannot be read."""
    return _read_pages(str(pid), 1) * resource.getpagesize()


def _read_address_space() -> int:
    return _read_pages("self", 0) * resource.getpagesize()


def _read_pages(process: str, field: int) -> int:
    try:
        with open(f"/proc/{process}/statm") as file:
            return int(file.read().split()[field])
    except OSError:
        return 0


def _count_open_files() -> int:
    try:
        return len(os.listdir("/proc/self/fd"))
    except OSError:  # Listing the directory also fails if no descriptor is free.
        return 0
