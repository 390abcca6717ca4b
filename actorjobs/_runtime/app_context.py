"""Keep the application's context manager open for the lifetime of the runtime."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, nullcontext
from contextvars import Context, ContextVar, copy_context
from typing import Any, cast

from actorjobs._support.annotations import get_signature
from actorjobs._tasks import guard_cancellation, start_task
from actorjobs.errors import InvalidOption

logger = logging.getLogger("actorjobs.runtime")

AppFactory = Callable[[], AbstractAsyncContextManager[Any]]
"""A function that takes no arguments and returns the context manager for `ctx.app`."""

_EXPECTED = "Expected context to be an @asynccontextmanager function that takes no arguments"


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


class AppContext:
    """A wrapper that enters and exits a context manager in one dedicated task.

    This allows `start` and `stop` to be called from different tasks.
    """

    def __init__(self, factory: AppFactory | None) -> None:
        self._factory = factory or nullcontext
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
        entered: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._task = task = start_task(self._hold_open(entered), name="app context", context=copy_context())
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
        self._stop_requested.set()
        if task is not None:
            await asyncio.wait({task})
            if not task.cancelled():
                task.result()

    async def _hold_open(self, entered: asyncio.Future[None]) -> None:
        inherited = copy_context()
        manager = cast("object", self._factory())
        if not isinstance(manager, AbstractAsyncContextManager):
            if inspect.iscoroutine(manager):
                manager.close()  # Avoid the "never awaited" warning.
            raise InvalidOption(f"{_EXPECTED}, but it returned a value of type {type(manager).__name__}.")
        async with manager as self.value:
            for variable, value in copy_context().items():
                if variable not in inherited or inherited[variable] is not value:
                    self._variables[variable] = value
            entered.set_result(None)
            try:
                await self._stop_requested.wait()
            except asyncio.CancelledError:
                logger.error("The application context's task was canceled. Exiting the context.")
                raise
            finally:  # Inline handlers must not get resources that are closed.
                self.value = None
                self._variables.clear()
