"""Options for running handlers in child processes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from actorjobs._support.clock import Duration, seconds
from actorjobs._support.validation import check_choice, check_integer, set_fields
from actorjobs.errors import InvalidOption, describe

MIB: Final = 1024 * 1024
MIN_MEMORY: Final = 256 * MIB
"""The lowest memory limit. A child process uses about 160 MB before its first run."""

_MAX_RESOURCE_LIMIT: Final = 1 << 50


@dataclass(frozen=True, slots=True, init=False)
class Process:
    """Settings for running a job's handler in a child process.

    Use process isolation for code that is CPU-bound, might crash, or must be killed on
    timeout. `isolation="process"` is shorthand for `Process()`. A child process
    performs one run at a time and is reused. If it dies, the attempt fails with
    `ProcessDied`. The child imports the handler, so define the job at module level.

    On Linux, children are forked from a fork server that has imported the application,
    so they share its memory. They are spawned as new interpreters on other platforms,
    and if importing the application starts threads or opens connections.

    Resource limits are enforced with `setrlimit`. A child process is replaced once
    earlier runs have leaked more than half of its `memory` or `files` limit. On
    Windows, starting a worker for a job or queue with a limit raises `InvalidOption`.

    Attributes:
        memory: The limit on private, writable memory in bytes, or `None`.
        cpu: The CPU time limit per attempt in seconds, or `None`.
        files: The maximum number of open files, or `None`.
        recycle_after: The number of runs after which the process is replaced, or
            `None`.
        start_method: `"auto"` to fork where that is safe, or `"spawn"` to never fork.
            A spawned child imports the code that is on disk when it starts.

    Example:
        ```python
        @aj.job("videos:convert", isolation=aj.Process(memory=2 * 1024**3, cpu=600))
        def convert(path: str) -> str: ...
        ```
    """

    memory: int | None
    cpu: float | None
    files: int | None
    recycle_after: int | None
    start_method: Literal["auto", "spawn"]

    def __init__(
        self,
        *,
        memory: int | None = None,
        cpu: Duration | None = None,
        files: int | None = None,
        recycle_after: int | None = None,
        start_method: Literal["auto", "spawn"] = "auto",
    ) -> None:
        """Create the settings. Each limit is disabled by default.

        Args:
            memory: The limit on private, writable memory in bytes, at least 256 MiB.
            cpu: The CPU time limit per attempt, in seconds or as a `timedelta`.
            files: The maximum number of open files, at least 32.
            recycle_after: The number of runs after which to replace the process.
            start_method: Pass `"spawn"` if the handler uses a library that does not
                survive a fork.

        Raises:
            InvalidOption: An argument has the wrong type or is out of range.
        """
        hint = "A child process uses about 160 MB before its first run."
        set_fields(
            self,
            memory=_check_limit(memory, "memory", low=MIN_MEMORY, hint=hint),
            cpu=None if cpu is None else seconds(cpu, "cpu", positive=True),
            files=_check_limit(files, "files", low=32),
            recycle_after=_check_limit(recycle_after, "recycle_after", low=1),
            start_method=check_choice(start_method, "start_method", Literal["auto", "spawn"]),
        )


def _check_limit(value: int | None, name: str, *, low: int, hint: str = "") -> int | None:
    return None if value is None else check_integer(value, name, low=low, high=_MAX_RESOURCE_LIMIT, hint=hint)


Isolation: TypeAlias = Literal["process"] | Process
"""The type of the `isolation` option. `"process"` is shorthand for `Process()`."""


def check_isolation(value: object, name: str) -> Process:
    """Validate the `isolation` option and convert it to a `Process`."""
    if isinstance(value, Process):
        return value
    if value == "process":
        return Process()
    raise InvalidOption(f"{name} must be 'process' or Process(memory=..., cpu=...), got {describe(value)}.")
