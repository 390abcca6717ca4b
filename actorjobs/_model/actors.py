"""The status of the application's actors, as operators see it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum


class RestartReason(StrEnum):
    """The reason that an instance of an actor is replaced."""

    START_FAILED = "start_failed"
    """The constructor or `on_start` failed or timed out, or `is_alive` failed as part of the start."""
    NOT_ALIVE = "not_alive"
    """`is_alive` returned a false value, raised an error, or timed out."""
    REQUESTED = "requested"
    """A handler of the same pool raised `RestartActor`."""
    INTERRUPTED = "interrupted"
    """A run was canceled, timed out, or left a transaction open or a thread busy."""
    CRASHED = "crashed"
    """The child process died, or a task group that `on_start` entered failed."""
    RECYCLED = "recycled"
    """The child process reached `recycle_after`, or is short of memory or file descriptors."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ActorStatus:
    """The actors of one queue in one worker.

    Attributes:
        name: The name of the actor class.
        ready: The number of instances that have started and are not being replaced.
        restarts: The number of instances that were replaced since the worker started,
            by `RestartReason`.
        last_error: The latest error of any instance, even if the pool has recovered.
        last_error_at: The time of that error, if known.
    """

    name: str
    ready: int
    restarts: Mapping[str, int]
    last_error: str | None
    last_error_at: datetime | None = None
