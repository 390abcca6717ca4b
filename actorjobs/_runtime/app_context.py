"""The application's own context manager, open for as long as the runtime."""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from contextvars import copy_context
from typing import Any, cast

from actorjobs._support.annotations import get_signature
from actorjobs._tasks import start_task, uncanceled
from actorjobs.errors import InvalidOption

logger = logging.getLogger("actorjobs.runtime")

AppFactory = Callable[[], AbstractAsyncContextManager[Any]]

WANTED = "context= takes a function without parameters that has @asynccontextmanager, as in context=services"


def check_context(factory: object) -> None:
    """`InvalidOption` for what cannot make a context manager. Calls nothing."""
    if isinstance(factory, AbstractAsyncContextManager):
        raise InvalidOption(f"{WANTED}: the function itself, not what it returns")
    if not callable(factory):
        raise InvalidOption(f"{WANTED}; not a value of type {type(factory).__name__}")
    try:
        signature = get_signature(factory)
    except (TypeError, ValueError):  # some callables have none
        return
    try:
        signature.bind()
    except TypeError as error:
        raise InvalidOption(f"{WANTED}: {error}") from None


class AppContext:
    """Enters and leaves the context manager in one task, also if `start` and `stop` are called from different ones."""

    def __init__(self, factory: AppFactory) -> None:
        self._factory = factory
        self._is_over = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self.value: Any = None
        """What the context manager gave."""

    async def start(self) -> None:
        """Enter it. Raises what entering it raises."""
        entered: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._task = task = start_task(self._stay(entered), name="app context", context=copy_context())
        try:
            await asyncio.wait({task, entered}, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            task.cancel()  # `stop` waits for its end
            raise
        if not entered.done():
            self._task = None
            await uncanceled(task)

    async def stop(self) -> None:
        """Leave it. Raises what leaving it raises."""
        task, self._task = self._task, None
        self._is_over.set()
        if task is not None:
            await asyncio.wait({task})
            if not task.cancelled():
                task.result()

    async def _stay(self, entered: asyncio.Future[None]) -> None:
        manager = cast("object", self._factory())
        if not isinstance(manager, AbstractAsyncContextManager):
            if inspect.iscoroutine(manager):
                manager.close()  # else Python warns that nobody awaited it
            raise InvalidOption(f"{WANTED}; this one returned a value of type {type(manager).__name__}")
        async with manager as self.value:
            entered.set_result(None)
            try:
                await self._is_over.wait()
            except asyncio.CancelledError:
                logger.error("the task of the application's context was canceled: the context ends now")
                raise
