"""Keep the application's context manager open for a worker, or for inline calls."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from contextvars import Context, ContextVar, copy_context
from typing import Any, cast
from weakref import WeakValueDictionary

from anyio import CancelScope

from actorjobs._support import platform
from actorjobs._support.annotations import get_signature
from actorjobs._tasks import guard_cancellation, start_task
from actorjobs.errors import InvalidOption

logger = logging.getLogger("actorjobs.runtime")

AppFactory = Callable[[], AbstractAsyncContextManager[Any]]
"""A function that takes no arguments and returns the context manager for `ctx.app`."""

_EXPECTED = "Expected context to be an @asynccontextmanager function that takes no arguments"

_enclosing: ContextVar[tuple[AppContext, asyncio.Task[Any]] | None] = ContextVar(
    "actorjobs_enclosing_app_context", default=None
)
"""The context whose own code is running, and its dedicated task. Handlers do not inherit this variable."""


def check_context(factory: object) -> None:
    """Validate a context factory without calling it.

    Raises:
        InvalidOption: `factory` cannot be called without arguments.
    """
    if isinstance(factory, AbstractAsyncContextManager):
        raise InvalidOption(f"{_EXPECTED}, got a context manager. Pass the function without calling it.")
    if not callable(factory):
        raise InvalidOption(f"{_EXPECTED}, got a value of type {type(factory).__name__}.")
    try:
        signature = get_signature(factory)
    except (TypeError, ValueError):  # Some callables have no signature.
        return
    try:
        signature.bind()
    except TypeError as error:
        raise InvalidOption(f"{_EXPECTED}, got a function that requires some: {error}.") from None


def _is_in_app_context() -> bool:
    return _enclosing.get() is not None


class AppContext:
    """A wrapper that enters and exits a context manager in one dedicated task.

    This allows `start` and `stop` to be called from different tasks. That task gets the
    context variables in `inherited`, or else those of the caller of `start`.
    """

    def __init__(self, factory: AppFactory | None, inherited: Context | None = None) -> None:
        self.factory = factory or nullcontext
        self._inherited = inherited
        self.is_open = False
        """Whether the context manager has been entered, and is not exiting."""
        self._stop_requested = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self.value: Any = None
        """The value that the context manager yielded, or `None` unless it is open."""
        self._variables: dict[ContextVar[Any], Any] = {}

    def copy_context(self) -> Context:
        """Copy the caller's context, and add the variables that the context manager has set."""
        context = copy_context()
        for variable, value in self._variables.items():
            context.run(variable.set, value)
        return context

    async def start(self, wait_for_grace: Callable[[], Coroutine[Any, Any, Any]] | None = None) -> None:
        """Enter the context manager, propagating its exceptions.

        If this call is canceled, the context manager is canceled too, unless it has been
        entered by the time `wait_for_grace` returns. In either case, call `stop`.

        Raises:
            asyncio.CancelledError: This call was canceled.
        """
        platform.reset_sigterm_in_forks(_is_in_app_context)  # The context may use a process pool.
        entered: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        context = copy_context() if self._inherited is None else self._inherited
        self._task = task = start_task(self._hold_open(entered), name="app context", context=context)
        try:
            await asyncio.wait({task, entered}, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            try:
                if wait_for_grace is not None:
                    grace = start_task(wait_for_grace())
                    await asyncio.wait({task, entered, grace}, return_when=asyncio.FIRST_COMPLETED)
                    grace.cancel()
            finally:
                if not entered.done():
                    task.cancel()  # `stop` waits for the task to finish.
            raise
        if not entered.done():
            self._task = None
            await guard_cancellation(task)

    async def stop(self) -> None:
        """Exit the context manager, propagating its exceptions."""
        task = self._task
        self._task = None
        self.is_open = False
        self._stop_requested.set()
        if task is not None:
            await asyncio.wait({task})
            if not task.cancelled():
                task.result()

    async def _hold_open(self, entered: asyncio.Future[None]) -> None:
        task = asyncio.current_task()
        assert task is not None
        _enclosing.set((self, task))
        inherited = copy_context()
        manager = cast("object", self.factory())
        if not isinstance(manager, AbstractAsyncContextManager):
            if inspect.iscoroutine(manager):
                manager.close()  # Avoid the "never awaited" warning.
            raise InvalidOption(f"{_EXPECTED}, but it returned a value of type {type(manager).__name__}.")
        async with manager as self.value:
            for variable, value in copy_context().items():
                if variable not in inherited or inherited[variable] is not value:
                    self._variables[variable] = value
            self.is_open = True
            entered.set_result(None)
            try:
                await self._stop_requested.wait()
            except asyncio.CancelledError:
                logger.error("The application context's task was canceled. Exiting the context.")
                raise
            finally:  # Inline handlers must not get resources that are closed.
                self.is_open = False
                self.value = None
                self._variables.clear()


class InlineAppContexts:
    """The application contexts for calls to `perform_envelope` outside a worker.

    Calls that overlap on an event loop share one context, as a worker's handlers do.
    Otherwise, the first call to finish could close a global resource that others use.
    """

    def __init__(self) -> None:
        self._by_loop = WeakValueDictionary[asyncio.AbstractEventLoop, _SharedContext]()

    def use(self, factory: AppFactory | None, holder: AsyncExitStack | None) -> AbstractAsyncContextManager[AppContext]:
        """Return a context manager that keeps the application context open.

        Once entered, the application context also stays open until `holder` exits.
        """
        if factory is None:
            return nullcontext(AppContext(None))
        if (enclosing := _enclosing.get()) is not None:
            context, task = enclosing
            if context.factory is factory and not task.done():
                return nullcontext(context)  # The context's own code would otherwise wait for itself.
        shared = self._by_loop.setdefault(asyncio.get_running_loop(), _SharedContext())
        if holder is not None:
            shared.hold(holder)
        return shared.use(factory)


class _SharedContext:
    """A reference-counted context. The first user enters it, and the last user exits it."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._users = 0
        self._context = AppContext(None)
        self._holder: AsyncExitStack | None = None

    def hold(self, holder: AsyncExitStack) -> None:
        """Count `holder` as a user until it exits, without entering the context."""
        if holder is not self._holder:
            self._holder = holder
            self._users += 1
            holder.push_async_callback(self._release)

    @asynccontextmanager
    async def use(self, factory: AppFactory) -> AsyncGenerator[AppContext]:
        self._users += 1
        try:
            async with self._lock:
                if not self._context.is_open:
                    await self._context.stop()  # Another user may have been canceled while entering it.
                    # A shared context must not inherit the first user's tenant or trace.
                    self._context = AppContext(factory, Context())
                    await self._context.start()
            yield self._context
        finally:
            await self._release()

    async def _release(self) -> None:
        self._users -= 1
        if self._users == 0:
            with CancelScope(shield=True):
                async with self._lock:
                    await self._context.stop()
