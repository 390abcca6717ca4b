"""Hooks that a framework such as Django needs around application code.

The hooks are shared by all runtimes in a process.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, AsyncExitStack, ExitStack, contextmanager
from typing import TypeVar

T = TypeVar("T")

around_calls: list[Callable[[], AbstractAsyncContextManager[object]]] = []
"""Factories for async context managers that wrap application code.

The context managers wrap each handler together with its middleware, each start and stop
of an application's actor, and each call to an async observer.
"""

around_threads: list[Callable[[], AbstractContextManager[object]]] = []
"""Factories for context managers that wrap each `def` handler or step in its thread."""

transaction_checks: list[Callable[[], bool]] = []
"""Functions that return `True` if the calling thread has a transaction open."""

first_imports: list[str] = []
"""The modules that a child process imports before it imports any handler."""


async def call_with_hooks(work: Callable[[], Awaitable[T]]) -> T:
    """Await `work()` inside the context managers from `around_calls`."""
    async with AsyncExitStack() as stack:
        for hook in around_calls:
            await stack.enter_async_context(hook())
        return await work()


@contextmanager
def thread_hooks() -> Generator[None]:
    """Enter the context managers from `around_threads`."""
    with ExitStack() as stack:
        for hook in around_threads:
            stack.enter_context(hook())
        yield
