"""Where a handler runs: in the worker's own process, or in a child process that can be killed."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from actorjobs._support.clock import Duration, seconds
from actorjobs._support.validation import check_integer, set_fields
from actorjobs.errors import InvalidOption, describe

MIB: Final = 1024 * 1024
LEAST_MEMORY: Final = 256 * MIB
"""A child process takes about 160 MB of address space before its first run."""

_HIGHEST: Final = 1 << 50


@dataclass(frozen=True, slots=True, init=False)
class Process:
    """A child process that performs one run after another. Limits are set with `setrlimit`.

    `memory` limits its address space in bytes, `cpu` the processor time of an attempt in seconds, `files` the number of
    open files. After `recycle_after` runs another process takes its place, and also when earlier runs have kept more than
    half of the memory or of the files.
    """

    memory: int | None
    cpu: float | None
    files: int | None
    recycle_after: int | None

    def __init__(
        self,
        *,
        memory: int | None = None,
        cpu: Duration | None = None,
        files: int | None = None,
        recycle_after: int | None = None,
    ) -> None:
        hint = "; a child process takes about 160 MB before its first run"
        set_fields(
            self,
            memory=_checked(memory, "memory", low=LEAST_MEMORY, hint=hint),
            cpu=None if cpu is None else seconds(cpu, "cpu", positive=True),
            files=_checked(files, "files", low=32),
            recycle_after=_checked(recycle_after, "recycle_after", low=1),
        )


def _checked(value: int | None, name: str, *, low: int, hint: str = "") -> int | None:
    return None if value is None else check_integer(value, name, low=low, high=_HIGHEST, hint=hint)


Isolation: TypeAlias = Literal["process"] | Process


def check_isolation(value: object, name: str) -> Process:
    """The child process that `isolation=` describes; `InvalidOption` for anything else."""
    if isinstance(value, Process):
        return value
    if value == "process":
        return Process()
    raise InvalidOption(f"{name} is 'process' or Process(memory=..., cpu=...), not {describe(value)}")
