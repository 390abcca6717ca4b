"""Detect that pdb, or a debugger that is built on it, has paused a thread.

Detection inspects the stacks. A wrapper in `sys.breakpointhook` would miss
`pdb.set_trace()`, and the debugger would stop in the wrapper instead of in its caller.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import NoReturn

from actorjobs._compat.frames import inspect_threads
from actorjobs._compat.pdb import is_in_debugger
from actorjobs.errors import InvalidOption

_detections = 0


class PauseWatch:
    """A check for pauses since its creation, which exempt the code from its timeout."""

    __slots__ = ("_initial_detections",)

    def __init__(self) -> None:
        self._initial_detections = _detections

    @property
    def has_paused(self) -> bool:
        return _detections != self._initial_detections

    def call_unless_paused(self, callback: Callable[[], object]) -> None:
        if not self.has_paused:
            callback()


def detect_pause() -> bool:
    """Return `True` if a debugger is waiting in any thread, and record that for `PauseWatch`.

    A worker calls this twice per second.
    """
    global _detections
    if "pdb" not in sys.modules:
        return False
    with inspect_threads() as frames:
        is_paused = any(map(is_in_debugger, frames.values()))
    if is_paused:
        _detections += 1
    return is_paused


def reject_breakpoints(process: str, remedy: str) -> None:
    """Make `breakpoint()` raise a clear error, unless the user has chosen another debugger."""

    def reject(*_args: object, **_kwargs: object) -> NoReturn:
        raise InvalidOption(f"breakpoint() requires a terminal, but {process} has none. {remedy}")

    is_default = sys.breakpointhook is sys.__breakpointhook__ and not os.environ.get("PYTHONBREAKPOINT")
    if is_default:
        sys.breakpointhook = reject
