"""The values that a shared poll compares to detect changes to runs."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class RunStamp:
    """A value that changes whenever a run's event stream may have something to report.

    The columns are compared but never parsed, so a corrupt row cannot fail a shared poll.
    """

    state: str
    history: tuple[object, ...]
    progress: tuple[object, ...]
    link: RunStamp | None = None
    """The stamp of the chain's current link, while the run is blocked."""
    has_failed_dependency: bool = False


def has_changed(seen: RunStamp | None, latest: RunStamp | None) -> bool:
    """Return `True` if the stamps differ, or if the run was deleted or has become an alias."""
    return latest is None or latest != seen
