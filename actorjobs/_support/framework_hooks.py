"""Hooks that a framework such as Django needs around application code.

The hooks are shared by all runtimes in a process.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from typing import Any, Protocol, TypeVar

T = TypeVar("T")

definition_adapters: dict[type, Callable[[Any], Any]] = {}
"""Adapters that return a `Definition` for another framework's task, by task type."""


class ThreadBridge(Protocol):
    """A bridge between async code and a framework's per-thread transactions."""

    def is_in_transaction(self) -> bool:
        """Return `True` if this thread has any transaction open, even a test's own."""
        ...

    def is_in_atomic_block(self) -> bool:
        """Return `True` if the application has opened a transaction in this thread."""
        ...

    def on_rollback(self, call: Callable[[], object]) -> None:
        """Call a function if this thread is in an atomic block that later rolls back."""
        ...

    def uses_test_database(self) -> bool:
        """Return `True` if a test runner has replaced a database in this process only."""
        ...

    def has_sync_caller(self) -> bool:
        """Return `True` if a thread is waiting for this task, as in `call_async`."""
        ...

    def call_async(self, make: Callable[[], Awaitable[T]]) -> T:
        """Await `make()` on an event loop, and serve its `call_sync` calls in this thread."""
        ...

    async def call_sync(self, work: Callable[[], T]) -> T:
        """Call a function in the thread that has this task's database connections."""
        ...


around_calls: list[Callable[[], AbstractAsyncContextManager[object]]] = []
"""Factories for async context managers that wrap application code.

The context managers wrap each handler together with its middleware, each start and stop
of an application's actor, and each call to an async observer.
"""

around_threads: list[Callable[[], AbstractContextManager[object]]] = []
"""Factories for context managers that wrap each `def` handler or step in its thread."""

around_steps: list[Callable[[], AbstractContextManager[object]]] = []
"""Factories for context managers that wrap each try of a durable step."""

runtime_openers: list[Callable[[object], None]] = []
"""Functions that may open the given runtime when synchronous code first needs it."""

thread_bridges: list[ThreadBridge] = []
"""The bridges of the frameworks that bind transactions to threads."""

_test_threads: list[tuple[asyncio.AbstractEventLoop, ThreadBridge]] = []
"""The event loops whose handlers share the transaction of a test."""

first_imports: list[str] = []
"""The modules that a child process imports before it imports any handler."""

before_fork: list[Callable[[], None]] = []
"""Functions that load what each of a worker's child processes would otherwise load."""


async def call_with_hooks(work: Callable[[], Awaitable[T]]) -> T:
    """Await `work()` inside the context managers from `around_calls`."""
    async with AsyncExitStack() as stack:
        for hook in around_calls:
            await stack.enter_async_context(hook())
        return await work()


@contextmanager
def enter_hooks(hooks: list[Callable[[], AbstractContextManager[object]]]) -> Generator[None]:
    """Enter the context managers from `around_threads` or `around_steps`."""
    with ExitStack() as stack:
        for hook in hooks:
            stack.enter_context(hook())
        yield


def is_in_atomic_block() -> bool:
    """Return `True` if the application has a framework's transaction open in this thread."""
    return any(bridge.is_in_atomic_block() for bridge in thread_bridges)


async def is_caller_in_atomic_block() -> bool:
    """Return `True` if this thread, or one that waits for this task, is in an atomic block."""
    bridge = find_sync_caller()
    return is_in_atomic_block() or (bridge is not None and await bridge.call_sync(bridge.is_in_atomic_block))


def find_sync_caller() -> ThreadBridge | None:
    """Return the bridge to the thread that is waiting for this task, if there is one."""
    return next((bridge for bridge in thread_bridges if bridge.has_sync_caller()), None)


def find_open_transaction() -> ThreadBridge | None:
    """Return the bridge of the framework that has a transaction open in this thread."""
    return next((bridge for bridge in thread_bridges if bridge.is_in_transaction()), None)


@asynccontextmanager
async def share_test_transaction() -> AsyncGenerator[None]:
    """Run this loop's synchronous code in the test's thread, if it has a transaction open.

    In any other thread, a handler would not see the rows that the test has written.
    """
    bridge = find_sync_caller()
    with ExitStack() as stack:
        if bridge is not None and await bridge.call_sync(bridge.is_in_transaction):
            entry = (asyncio.get_running_loop(), bridge)
            _test_threads.append(entry)
            stack.callback(_test_threads.remove, entry)
        yield


def find_test_thread() -> ThreadBridge | None:
    """Return the bridge to the test's thread while `share_test_transaction` is in effect."""
    for loop, bridge in _test_threads:
        if loop is asyncio.get_running_loop():
            return bridge
    return None


def find_definition(job: object) -> Any:
    """Return the definition of a job or of a framework's task, or `None` for any other value."""
    adapt = definition_adapters.get(job.__class__)
    return getattr(job, "_definition", None) if adapt is None else adapt(job)
