"""The engine's runner for jobs with `isolation=`."""

from __future__ import annotations

from typing import Any

from actorjobs._engine.attempt import RunningAttempt
from actorjobs._engine.outcome import CallResult
from actorjobs._engine.services import Services
from actorjobs._isolation.parent.pool import ProcessPool
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.dispatch.routing import bind_handler


class ChildProcessRunner:
    """A runner that calls the handler and its middleware in a child process."""

    is_isolated = True

    def __init__(self, services: Services, pool: ProcessPool) -> None:
        self._dispatcher = services.dispatcher
        self.pool = pool

    async def run(
        self, attempt: RunningAttempt, definition: Definition, payloads: list[Any] | None = None
    ) -> CallResult:
        """Return the handler's result or error. The child validates the payload."""
        with bind_handler(attempt.ctx, self._dispatcher):
            return await self.pool.perform(definition, attempt)
