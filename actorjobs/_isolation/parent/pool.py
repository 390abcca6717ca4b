"""A runtime's pool of child processes.

A child is started on demand, reused, and shut down after a minute of inactivity.
Children are forked from a fork server where that is safe, and spawned otherwise.
"""

from __future__ import annotations

import asyncio
from contextvars import Context
from datetime import datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING, Final

from actorjobs._engine.attempt import RunningAttempt
from actorjobs._engine.instance import Instance
from actorjobs._engine.outcome import CallResult
from actorjobs._engine.services import Services
from actorjobs._isolation.bootstrap import ChildSetup
from actorjobs._isolation.messages import Message
from actorjobs._isolation.parent.actor import ActorProxy, IsolatedInstance
from actorjobs._isolation.parent.process import SHUTDOWN_TIMEOUT, ChildKind, ChildProcess, Fork
from actorjobs._isolation.protocol import encode_attempt_message
from actorjobs._isolation.request_handler import RequestHandler
from actorjobs._jobs.actor import Actor
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.dispatch.batch import BatchDispatcher
from actorjobs._jobs.options.isolation import Process
from actorjobs._support import platform
from actorjobs._tasks import start_task
from actorjobs.errors import ProcessDied

if TYPE_CHECKING or platform.CAN_FORK:
    from actorjobs._isolation.parent.fork_server import ForkServer  # type: ignore[attr-defined, unused-ignore]

IDLE_SECONDS: Final = 60.0


class ProcessPool:
    """A pool that gives each attempt exclusive use of a child process.

    There are never more children than concurrent runs. A child is reused only for jobs
    with the same `ChildKind`. The pool's timers use real time, even on a virtual clock.
    """

    def __init__(self, services: Services, *, setup: ChildSetup, dispatcher: BatchDispatcher) -> None:
        self._dispatcher = dispatcher
        self._setup = setup
        self._services = services
        self._loop = asyncio.get_running_loop()
        self._spawning: set[asyncio.Task[ChildProcess]] = set()
        self._children: set[ChildProcess] = set()
        self._orphans: set[ChildProcess] = set()
        """Children that are still starting although their attempt was canceled."""
        self._idle: dict[ChildProcess, asyncio.TimerHandle] = {}
        self._fork_server = ForkServer.adopt() if platform.CAN_FORK else None
        self._is_closed = False

    async def create_instance(self, kind: type[Actor], process: Process, index: int) -> Instance:
        """Create an instance of an actor that lives in a child of its own."""
        # A queue may have both kinds of handlers, so keep the main thread for `def` handlers.
        return await IsolatedInstance.create(kind, partial(self._spawn, ChildKind(process, is_async=False)), index)

    async def perform(self, definition: Definition, attempt: RunningAttempt) -> CallResult:
        """Perform an attempt in a child process, and return its result or error.

        The child classifies the handler's errors, because only the child has the
        exception objects. This method raises only `CancelledError`, after killing the
        child.
        """
        handler = RequestHandler(attempt, self._dispatcher, self._services)
        try:
            tracer = self._services.tracer
            trace = tracer.inject_context() if tracer.is_on else None
            message, *members = (
                encode_attempt_message(definition, run, jitter=self._services.random.random(), trace=trace)
                for run in (attempt, *attempt.members)
            )
            message["members"] = members
            if isinstance(attempt.slot.actor, ActorProxy):
                return await attempt.slot.actor.perform(attempt, message, handler)
            kind = ChildKind(definition.isolation or Process(), definition.is_async)
            return await self._perform(kind, message, handler)
        except ProcessDied as error:
            # The worker's traceback is irrelevant to the child's death.
            return await handler.handle_crash(error.with_traceback(None))
        except Exception as error:
            return error

    async def _perform(self, kind: ChildKind, message: Message, handler: RequestHandler) -> CallResult:
        started_at = self._loop.time()
        deadline = message["deadline"]
        while True:
            child = self._take_idle(kind)
            is_new = child is None
            if child is None:
                child = await self._new_child(kind)
            if deadline is not None:  # The timeout excludes the time spent waiting for a child.
                waited = timedelta(seconds=self._loop.time() - started_at)
                for run in (message, *message["members"]):
                    run["deadline"] = (datetime.fromisoformat(deadline) + waited).isoformat()
            try:
                result = await child.perform(message, handler)
            finally:
                self._release(child)
            if result is not None:
                return result
            if is_new:
                raise ProcessDied("The child process exited before it started the attempt.")

    def _take_idle(self, kind: ChildKind) -> ChildProcess | None:
        """Take the most recently used idle child, so that the others can time out."""
        for child in reversed(self._idle):
            if child.kind == kind and child.is_reusable:
                self._idle.pop(child).cancel()
                return child
        return None

    async def _new_child(self, kind: ChildKind) -> ChildProcess:
        """Start a child and return it once it is ready.

        If this call is canceled, the child is kept for the next run.
        """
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

    async def _get_fork(self) -> Fork | None:
        """Return the function that forks a child, or `None` if forking is unsafe.

        Only an attempt starts a server, so one that keeps dying cannot cause a hot loop.
        """
        if self._is_closed or not platform.CAN_FORK:
            return None
        if self._fork_server is None or self._fork_server.needs_replacement:
            self._fork_server = ForkServer(self._setup.message(for_fork_server=True))
        server = self._fork_server
        return server.fork if await server.started() else None

    async def _spawn(self, kind: ChildKind) -> ChildProcess:
        fork = await self._get_fork() if kind.limits.start_method == "auto" else None
        spawning = start_task(ChildProcess.start(self._setup.message(), kind, fork), context=Context())
        self._spawning.add(spawning)
        spawning.add_done_callback(self._on_spawned)
        try:
            return await asyncio.shield(spawning)
        except OSError as error:
            raise ProcessDied(f"Failed to start a child process: {error}") from error
        except asyncio.CancelledError:
            spawning.add_done_callback(lambda task: None if _has_failed(task) else self._orphan(task.result()))
            raise

    def _on_spawned(self, spawning: asyncio.Task[ChildProcess]) -> None:
        self._spawning.discard(spawning)
        if not _has_failed(spawning):
            child = spawning.result()
            self._children.add(child)
            child.exited.add_done_callback(lambda _task: self._forget(child))

    def _orphan(self, child: ChildProcess) -> None:
        self._orphans.add(child)
        child.when_started(partial(self._release_orphan, child))

    def _release_orphan(self, child: ChildProcess) -> None:
        if child in self._orphans:
            self._orphans.discard(child)
            self._release(child)

    def _release(self, child: ChildProcess) -> None:
        """Return the child to the pool, or stop it if it should not be reused."""
        if not child.is_reusable or self._is_closed:
            if not child.exited.done():
                child.kill()
        elif child.should_recycle:
            self._retire(child)
        else:
            self._idle[child] = self._loop.call_later(IDLE_SECONDS, self._retire, child)

    def _retire(self, child: ChildProcess) -> None:
        if child in self._idle:
            self._idle.pop(child).cancel()
        child.shut_down()
        kill_timer = self._loop.call_later(SHUTDOWN_TIMEOUT, child.kill)
        child.exited.add_done_callback(lambda _task: kill_timer.cancel())

    def _forget(self, child: ChildProcess) -> None:
        self._children.discard(child)
        self._orphans.discard(child)
        if child in self._idle:
            self._idle.pop(child).cancel()

    async def close(self) -> None:
        """Stop all children, and then the fork server.

        Idle children get two seconds to exit the application's context.
        """
        self._is_closed = True
        await asyncio.gather(*self._spawning, return_exceptions=True)
        for child in list(self._children):
            if child in self._idle:
                self._retire(child)
            else:
                child.kill()
        while self._children:
            await asyncio.wait({child.exited for child in self._children})
        if self._fork_server is not None:
            await self._fork_server.close()


def _has_failed(task: asyncio.Task[ChildProcess]) -> bool:
    return task.cancelled() or task.exception() is not None
