"""The internals of anyio."""

from __future__ import annotations

import asyncio
import sys
from functools import cache
from importlib.util import find_spec
from typing import Any

from actorjobs._compat.changes import fallback

_BACKEND = "anyio._backends._asyncio"


@fallback(False, "anyio", "a cancellation interrupts `CancelScope(shield=True)` blocks")
def is_shielded(task: asyncio.Task[Any]) -> bool:
    """Return `True` if the task is inside a shielded cancel scope.

    The public API reveals another task's shield only once an enclosing scope has been
    canceled. anyio then cancels the task at every `await`, including in its cleanup.
    """
    if _BACKEND not in sys.modules:  # No scope has been entered, and an import would block the event loop.
        _check_module_exists(_BACKEND)
        return False
    state = sys.modules[_BACKEND]._task_states.get(task)
    scope = None if state is None else state.cancel_scope
    while scope is not None and not scope.shield:
        scope = scope._parent_scope
    return scope is not None


@cache
def _check_module_exists(name: str) -> None:
    if find_spec(name) is None:
        raise ModuleNotFoundError(name)
