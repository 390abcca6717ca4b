"""Apply a child process's resource limits, and detect when it should be recycled."""

from __future__ import annotations

import errno
from collections.abc import Callable
from typing import Final

import psutil

from actorjobs import _codec as codec
from actorjobs._support import platform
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
            platform.lower_limit("memory", self._memory)
        if self._files is not None:
            platform.lower_limit("files", self._files)

    def measure_baseline(self) -> None:
        """Record the current usage, which `is_near_limit` does not count as leaked."""
        self._baseline_memory = _read_data_size()
        self._baseline_files = _count_open_files()

    def apply_cpu(self) -> None:
        """Allow another `cpu` seconds of CPU time, rounded up to a whole second."""
        if self._cpu is not None:
            platform.extend_cpu_limit(self._cpu)

    def is_near_limit(self) -> bool:
        """Return whether earlier runs leaked over half of the spare memory or files."""
        return (self._memory is not None and 2 * _read_data_size() > self._baseline_memory + self._memory) or (
            self._files is not None and 2 * _count_open_files() > self._baseline_files + self._files
        )


def is_resource_error(error: BaseException) -> bool:
    """Return whether memory or descriptors ran out, which could affect the next run."""
    return any(
        isinstance(cause, MemoryError) or (isinstance(cause, OSError) and cause.errno in _EXHAUSTION_ERRNOS)
        for cause in codec.walk_exceptions(error)
    )


def resident_memory(pid: int) -> int:
    """Return a process's resident memory in bytes, or 0 if it cannot be read."""
    return _read_usage(lambda: psutil.Process(pid).memory_info().rss)


def _read_data_size() -> int:
    return _read_usage(lambda: psutil.Process().memory_info().data)  # type: ignore[attr-defined, unused-ignore]


def _count_open_files() -> int:
    return _read_usage(lambda: psutil.Process().num_fds())  # type: ignore[attr-defined, unused-ignore]


def _read_usage(read: Callable[[], int]) -> int:
    """Return 0 if the process has exited, no descriptor is free, or the platform lacks the figure."""
    try:
        return read()
    except (psutil.Error, OSError, AttributeError):
        return 0
