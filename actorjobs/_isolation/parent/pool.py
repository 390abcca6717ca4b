"""The child processes of a runtime. It starts one when a run needs it, reuses it, and ends it after a minute without
work."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from datetime import datetime, timedelta
from functools import partial
from typing import Any, Final

from actorjobs._engine.outcome import CallResult
from actorjobs._engine.services import Services
from actorjobs._isolation.bootstrap import ChildSetup
from actorjobs._isolation.messages import Message
from actorjobs._isolation.parent.process import ChildKind, ChildProcess
from actorjobs._isolation.protocol import encode_attempt_message
from actorjobs._isolation.request_handler import RequestHandler
from actorjobs._jobs import Definition, JobContext, Process
from actorjobs._jobs.dispatch.batch import BatchDispatcher
from actorjobs._model.claims import Claim
from actorjobs._tasks import start_task
from actorjobs.errors import ProcessDied

IDLE_SECONDS: Final = 60.0
LEAVE_SECONDS: Final = 2.0


class ProcessPool:
    """Performs each attempt in a child of its own. There are never more children than runs at the same time.

    A child is reused only for jobs of its kind. Its times are real ones, also under a virtual clock.
    """

    def __init__(self, core: Services, *, setup: ChildSetup, dispatcher: BatchDispatcher) -> None:
        self._dispatcher = dispatcher
        self._setup = setup
        self._context = core
        self._tracer = core.tracer if core.tracer.is_on else None
        self._loop = asyncio.get_running_loop()
        self._spawning: set[asyncio.Task[ChildProcess]] = set()
        self._children: set[ChildProcess] = set()
        self._orphans: set[ChildProcess] = set()
        """Children that are still starting although the run that needed them has ended."""
        self._idle: dict[ChildProcess, asyncio.TimerHandle] = {}
        self._is_closed = False

    async def perform(
        self, definition: Definition, claim: Claim, ctx: JobContext[Any], on_start: Callable[[], None]
    ) -> CallResult:
        """The result of an attempt, classified in the child, which knows the exceptions. `on_start` is called when the
        child has begun. Raises only `CancelledError`, after the child was killed."""
        try:
            trace = None if self._tracer is None else self._tracer.carried()
            message = encode_attempt_message(definition, claim, ctx, dice=self._context.random.random(), trace=trace)
            handler = RequestHandler(ctx, self._dispatcher, on_start, self._tracer)
            kind = ChildKind(definition.isolation or Process(), definition.is_async)
            return await self._perform(kind, message, handler)
        except ProcessDied as death:
            return death.with_traceback(None)  # the traceback of this process says nothing about it
        except Exception as error:
            return error

    async def _perform(self, kind: ChildKind, message: Message, handler: RequestHandler) -> CallResult:
        began, deadline = self._loop.time(), message["deadline"]
        while True:
            child = self._next_idle(kind)
            is_new = child is None
            if child is None:
                child = await self._new_child(kind)
            if deadline is not None:  # the time counts from here
                waited = timedelta(seconds=self._loop.time() - began)
                message["deadline"] = (datetime.fromisoformat(deadline) + waited).isoformat()
            try:
                result = await child.perform(message, handler)
            finally:
                self._keep(child)
            if result is not None:
                return result
            if is_new:
                raise ProcessDied("the child process ended before it could begin")

    def _next_idle(self, kind: ChildKind) -> ChildProcess | None:
        """The child that worked last, so that the others can become idle and end."""
        for child in reversed(self._idle):
            if child.kind == kind and child.is_reusable:
                self._idle.pop(child).cancel()
                return child
        return None

    async def _new_child(self, kind: ChildKind) -> ChildProcess:
        """A new child that can perform runs. If this is canceled, the child is kept for the next run."""
        child = next((orphan for orphan in self._orphans if orphan.kind == kind), None)
        if child is None:
            child = await self._spawn(kind)
        else:
            self._orphans.discard(child)
        try:
            await child.started()
        except asyncio.CancelledError:
            self._orphan(child)
            raise
        except ProcessDied:
            child.kill()
            raise
        return child

    async def _spawn(self, kind: ChildKind) -> ChildProcess:
        spawning = start_task(ChildProcess.spawn(self._setup.message(), kind), context=Context())
        self._spawning.add(spawning)
        spawning.add_done_callback(self._spawned)
        try:
            return await asyncio.shield(spawning)
        except OSError as error:
            raise ProcessDied(f"no child process can be started: {error}") from error
        except asyncio.CancelledError:
            spawning.add_done_callback(lambda task: None if _failed(task) else self._orphan(task.result()))
            raise

    def _spawned(self, spawning: asyncio.Task[ChildProcess]) -> None:
        self._spawning.discard(spawning)
        if not _failed(spawning):
            child = spawning.result()
            self._children.add(child)
            child.exited.add_done_callback(lambda _task: self._forget(child))

    def _orphan(self, child: ChildProcess) -> None:
        self._orphans.add(child)
        child.when_started(partial(self._keep_orphan, child))

    def _keep_orphan(self, child: ChildProcess) -> None:
        if child in self._orphans:
            self._orphans.discard(child)
            self._keep(child)

    def _keep(self, child: ChildProcess) -> None:
        """Keep the child for another run, or end it if it should not perform one."""
        if not child.is_reusable or self._is_closed:
            if not child.exited.done():
                child.kill()
        elif child.should_recycle:
            self._retire(child)
        else:
            self._idle[child] = self._loop.call_later(IDLE_SECONDS, self._retire, child)

    def _retire(self, child: ChildProcess) -> None:
        timer = self._idle.pop(child, None)
        if timer is not None:
            timer.cancel()
        child.shut_down()
        last = self._loop.call_later(LEAVE_SECONDS, child.kill)
        child.exited.add_done_callback(lambda _task: last.cancel())

    def _forget(self, child: ChildProcess) -> None:
        self._children.discard(child)
        self._orphans.discard(child)
        timer = self._idle.pop(child, None)
        if timer is not None:
            timer.cancel()

    async def close(self) -> None:
        """End all children. Idle ones first leave the application's context, which may take two seconds."""
        self._is_closed = True
        await asyncio.gather(*self._spawning, return_exceptions=True)
        for child in list(self._children):
            if child in self._idle:
                self._retire(child)
            else:
                child.kill()
        while self._children:
            await asyncio.wait({child.exited for child in self._children})

    def __repr__(self) -> str:
        return f"<process_pool of {len(self._children)} child processes, {len(self._idle)} idle>"


def _failed(task: asyncio.Task[ChildProcess]) -> bool:
    return task.cancelled() or task.exception() is not None
