"""What the framework of an application, such as Django, needs around handlers. It is the same for all runtimes of a
process."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack
from typing import TypeVar

T = TypeVar("T")

around_calls: list[Callable[[], AbstractAsyncContextManager[object]]] = []
"""Async context managers to enter around each run with its middleware, each start and stop of the application's own
actors, and each call of an async observer."""

around_threads: list[Callable[[], AbstractContextManager[object]]] = []
"""Context managers to enter around each plain handler, in its thread."""

first_imports: list[str] = []
"""Modules that a child process imports before those with handlers."""


async def call_with_hooks(work: Callable[[], Awaitable[T]]) -> T:
    """Await the application's `work` within `around_calls`."""
    async with AsyncExitStack() as surroundings:
        for around in around_calls:
            await surroundings.enter_async_context(around())
        return await work()
