"""Cancel a handler's task once, as soon as it is outside anyio's shielded scopes.

Running every handler in an `anyio.CancelScope` would also honor shields. However, anyio
repeats a cancellation at each `await`, which breaks plain asyncio cleanup code, and the
scope would add overhead to every run.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Any


class Cancellation:
    """A single `Task.cancel()` that is deferred while the task is shielded."""

    def __init__(self, task: asyncio.Task[Any]) -> None:
        self._task = task
        self._is_delivered = False

    def request(self, _awaited: object = None) -> None:
        """Cancel the task now, or at its first `await` outside a shielded scope."""
        if self._is_delivered or self._task.done():
            return
        if not _is_shielded(self._task):
            self.force()
            return
        # The task registered its wake-up callback first, so this check runs after the task's next step.
        awaited: asyncio.Future[Any] | None = getattr(self._task, "_fut_waiter", None)
        if awaited is None:
            self._task.get_loop().call_soon(self.request)
        else:
            awaited.add_done_callback(self.request)

    def force(self) -> None:
        """Cancel the task even if it is shielded, unless it is already canceled."""
        if not self._is_delivered:
            self._is_delivered = True
            self._task.cancel()


def _is_shielded(task: asyncio.Task[Any]) -> bool:
    # anyio has no public API for the scopes of another task. If its internals change,
    # the task counts as unshielded and is canceled immediately.
    states: Any = getattr(sys.modules.get("anyio._backends._asyncio"), "_task_states", {})
    scope = getattr(states.get(task), "cancel_scope", None)
    while scope is not None:
        if scope.shield:
            return True
        scope = getattr(scope, "_parent_scope", None)
    return False
