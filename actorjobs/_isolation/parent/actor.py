"""The worker's proxy for an actor that lives in a child process."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from actorjobs._engine.attempt import RunningAttempt
from actorjobs._engine.pool import start_timeout_error
from actorjobs._isolation.bootstrap import get_actor_path
from actorjobs._isolation.messages import Message
from actorjobs._isolation.parent.process import ChildProcess
from actorjobs._isolation.request_handler import RequestHandler
from actorjobs._jobs.actor import Actor
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import CancelReason, Outcome

STOP_TIMEOUT: Final = 5.0
"""Seconds for the child to run `on_stop` and exit before it is killed."""


class ActorProxy(Actor):
    """An actor that forwards to a child, so that the pool supervises it like any other."""

    # `on_start` applies the application's timeout, which excludes the start of the process.
    start_timeout = None

    def __init__(self, kind: type[Actor], spawn: Callable[[], Awaitable[ChildProcess]]) -> None:
        self.restart_on_cancel = kind.restart_on_cancel
        self._kind = kind
        self._spawn = spawn

    async def on_start(self) -> None:
        self._child = await self._spawn()
        try:
            await self._child.started()
            async with asyncio.timeout(self._kind.start_timeout):
                await self._child.call_actor("start", path=get_actor_path(self._kind), index=self.index)
        except BaseException as error:
            await self._kill()
            if isinstance(error, TimeoutError):
                raise start_timeout_error(self._kind, self._kind.start_timeout) from None
            raise

    async def is_alive(self) -> bool:
        return await self._child.call_actor("is_alive")

    async def on_stop(self) -> None:
        self._child.shut_down()
        try:
            await asyncio.wait({self._child.exited}, timeout=STOP_TIMEOUT)
        finally:
            await self._kill()

    async def _kill(self) -> None:
        """Kill the child and wait, so that its memory is free before the next one loads."""
        if not self._child.exited.done():
            self._child.kill()
            await asyncio.shield(self._child.exited)

    async def perform(self, attempt: RunningAttempt, message: Message, handler: RequestHandler) -> AttemptResult:
        """Perform an attempt in the child, and have the pool replace a child that is gone."""

        def cooperative_reason() -> CancelReason | None:
            # After a lost lease or a shutdown, another worker may start the run, so the handler must stop now.
            reason = attempt.ctx.cancel_reason
            keeps_child = not (self.restart_on_cancel or attempt.slot.needs_restart)
            return reason if keeps_child and reason in (CancelReason.CANCELED, CancelReason.TIMEOUT) else None

        try:
            result = await self._child.perform(message, handler, cooperative_reason)
        finally:
            attempt.slot.needs_restart |= not self._child.is_reusable or self._child.should_recycle
        # A child that died between two runs costs the next run nothing.
        return result or AttemptResult(outcome=Outcome.INTERRUPTED)
