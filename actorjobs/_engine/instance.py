"""One instance of the application's actor, and the task and thread that call its hooks.

`supervision` decides when each hook is called, and for how long to wait. A hook's outcome
is therefore a future: the caller can stop waiting even if the hook ignores cancellation.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from contextvars import Context, copy_context
from functools import partial
from typing import Any, NamedTuple, Protocol

import anyio

from actorjobs._codec import truncate_error
from actorjobs._engine.invoke import run_in_thread
from actorjobs._engine.rollback import end_transactions
from actorjobs._jobs.actor import Actor
from actorjobs._jobs.handler.actor_connections import exempt_global_connections, find_open_connections
from actorjobs._model.actors import RestartReason
from actorjobs._support.annotations import is_async
from actorjobs._support.framework_hooks import call_with_hooks
from actorjobs._support.threads import SerialExecutor
from actorjobs._tasks import Cancellation, capture_result, start_task


class InstanceError(NamedTuple):
    """An error of an instance as redacted text, which can cross a process boundary."""

    summary: str
    stack: str = ""

    @classmethod
    def from_error(cls, error: BaseException) -> InstanceError:
        info = truncate_error(error)
        return cls(f"{info.name}: {info.message}", f"\n{info.stack}")


CANCELED = InstanceError("Canceled: The hook was canceled, or awaited a task or future that was canceled.")
SCOPE_CANCELED = InstanceError("Canceled: A task group or cancel scope that on_start() entered was canceled.")


class Instance(Protocol):
    """An instance of the application's actor, in this process or in a child process.

    Call `start`, then `check` any number of times, then `stop`, and finally `close`.
    """

    @property
    def actor(self) -> Actor:
        """The actor that performs runs."""
        ...

    @property
    def thread(self) -> SerialExecutor | None:
        """The thread for `def` handlers, or `None` if any thread will do."""
        ...

    @property
    def has_check(self) -> bool:
        """Whether to call `check` before the next run, as for an overridden `is_alive`."""
        ...

    @property
    def crashed(self) -> asyncio.Future[None]:
        """A future that is resolved if the instance's task group or process fails."""
        ...

    @property
    def restart_reason(self) -> RestartReason | None:
        """The reason that the instance is known to be unusable between runs, if any."""
        ...

    def start(self) -> asyncio.Future[InstanceError | None]:
        """Call `on_start`."""
        ...

    def check(self) -> asyncio.Future[InstanceError | bool]:
        """Call `is_alive`."""
        ...

    def stop(self) -> asyncio.Future[InstanceError | None]:
        """Interrupt `on_start` or `is_alive`, and call `on_stop` if `on_start` has returned.

        If the instance has crashed, the result is the cause.
        """
        ...

    async def close(self) -> None:
        """Cancel any hook that is still running, and release the thread or process."""
        ...


InstanceFactory = Callable[[int], Awaitable[Instance]]
"""A function that creates the instance for an `Actor.index`, without starting it."""


class LocalInstance:
    """An instance that lives in this process.

    Its hooks share a task, because an anyio task group must be left in the task that
    entered it. That task does nothing else, because a failed group cancels it.
    """

    def __init__(self, actor: Actor, thread: SerialExecutor | None) -> None:
        """Wrap an actor whose plain hooks run in `thread`, which `close` leaves running."""
        loop = asyncio.get_running_loop()
        self.actor = actor
        self.thread = thread
        self.crashed: asyncio.Future[None] = loop.create_future()
        self._started: asyncio.Future[InstanceError | None] = loop.create_future()
        self._checks: asyncio.Queue[asyncio.Future[InstanceError | bool] | None] = asyncio.Queue()
        """The outcome of each requested check, followed by `None` to stop."""
        self._thread_variables: Context | None = None
        self._is_interruptible = False
        """Whether `stop` should cancel the hook that is running."""
        self._is_stopping = False
        self._is_closed = False

    @property
    def has_check(self) -> bool:
        return getattr(self.actor.is_alive, "__func__", None) is not Actor.is_alive

    @property
    def restart_reason(self) -> RestartReason | None:
        if self.crashed.done():
            return RestartReason.CRASHED
        if self.thread is not None and self.thread.is_busy:  # Middleware ended an attempt before its handler.
            return RestartReason.INTERRUPTED
        return None

    def start(self) -> asyncio.Future[InstanceError | None]:
        self._task = start_task(self._live(), name=f"hooks of {type(self.actor).__name__}")
        self._task.add_done_callback(lambda _task: self._started.cancel())  # It can be canceled before its first step.
        self._interruption = Cancellation(self._task)
        return self._started

    def check(self) -> asyncio.Future[InstanceError | bool]:
        outcome: asyncio.Future[InstanceError | bool] = asyncio.get_running_loop().create_future()
        self._checks.put_nowait(outcome)
        return outcome

    def stop(self) -> asyncio.Future[InstanceError | None]:
        self._is_stopping = True
        self._checks.put_nowait(None)
        if self._is_interruptible:
            self._interruption.force()
        return self._task

    async def close(self) -> None:
        self._is_closed = True
        self._checks.put_nowait(None)
        self._task.cancel()

    async def _live(self) -> InstanceError | None:
        failure = await self._call_with_hooks(self._start)
        self._started.set_result(failure)
        if failure is not None:
            # After `stop`, the caller is waiting for this task instead of the start.
            return failure if self._is_stopping and failure is not CANCELED else None
        await self._answer_checks()
        # A hook that hangs makes the pool give up on this instance, close it, and start a replacement.
        # If the hook then returns after all, `on_stop` would release a resource that the replacement
        # may already be using.
        if self._is_closed:
            return None
        self._interruption.withdraw()
        failure = await self._call_with_hooks(partial(self._call, self.actor.on_stop))
        if self.crashed.done() and failure in (None, CANCELED):
            return SCOPE_CANCELED
        return failure

    async def _start(self) -> None:
        if self._is_stopping:  # `stop` came before there was a hook to interrupt.
            raise asyncio.CancelledError
        exempt_global_connections(self.actor)
        # A thread cannot be interrupted, so let a plain `on_start` return, and then call `on_stop`.
        self._is_interruptible = not _is_plain(self.actor.on_start)
        try:
            await self._call(self.actor.on_start)
        finally:
            self._is_interruptible = False

    async def _answer_checks(self) -> None:
        """Return only after `stop`, even after a crash, so that `on_stop` does not overlap a run."""
        while True:
            try:
                # Without the shield, a canceled anyio scope would cancel every wait.
                with anyio.CancelScope(shield=True) if self.crashed.done() else nullcontext():
                    outcome = await self._checks.get()
            except asyncio.CancelledError:
                if not self.crashed.done():
                    self.crashed.set_result(None)
                continue
            if outcome is None or self._is_stopping:
                return
            result, error = await capture_result(self._check)
            outcome.set_result(_describe(error) or result)

    async def _check(self) -> bool:
        self._is_interruptible = True
        try:
            earlier = find_open_connections(self.actor)
            if not await self._call(self.actor.is_alive):
                return False
            # A `SELECT 1` can begin a transaction, which would count as left open by the next run.
            # A rollback would expire a session's objects, and undo a `SET` after a reconnect.
            if begun := [db for db in find_open_connections(self.actor) if db not in earlier]:
                await end_transactions(begun, "commit", self.thread)
            return True
        finally:
            self._is_interruptible = False

    async def _call_with_hooks(self, work: Callable[[], Awaitable[Any]]) -> InstanceError | None:
        _, error = await capture_result(partial(call_with_hooks, work))
        return _describe(error)

    async def _call(self, hook: Callable[[], Any]) -> Any:
        if self.thread is not None and _is_plain(hook):
            # Plain hooks share their variables, so that `on_stop` can exit what `on_start` has entered.
            if self._thread_variables is None:
                self._thread_variables = copy_context()
            result = await run_in_thread(hook, self.thread, shield=False, variables=self._thread_variables)
        else:
            result = hook()
        return await result if inspect.isawaitable(result) else result


class _ThreadedInstance(LocalInstance):
    """An instance with a thread of its own, which ends with the instance."""

    def __init__(self, actor: Actor) -> None:
        self._executor = SerialExecutor()
        # A hook that never returns must not keep the process alive.
        threading.Thread(target=self._executor.serve, name=f"actor {type(actor).__name__}", daemon=True).start()
        super().__init__(actor, self._executor)

    async def close(self) -> None:
        await super().close()
        self._executor.shutdown()


async def create_local_instance(make: Callable[[], Actor], app: Any, index: int) -> Instance:
    """Create an instance in the worker, with a thread if any of its hooks is plain."""
    actor = create_actor(make, app, index)
    if any(_is_plain(hook) for hook in (actor.on_start, actor.is_alive, actor.on_stop)):
        return _ThreadedInstance(actor)
    return LocalInstance(actor, None)


def create_actor(make: Callable[[], Actor], app: Any, index: int) -> Actor:
    actor = make()
    actor.app = app
    actor.index = index
    return actor


def _is_plain(hook: Callable[[], Any]) -> bool:
    """Return `False` for a coroutine function, even behind a decorator with a plain wrapper."""
    return not is_async(hook) and not is_async(inspect.unwrap(hook))


def _describe(error: BaseException | None) -> InstanceError | None:
    if error is None:
        return None
    if isinstance(error, asyncio.CancelledError):
        return CANCELED
    return InstanceError.from_error(error)
