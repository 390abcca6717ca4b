"""Scope Django's database connections to a run, and reach them from async code."""

from __future__ import annotations

import asyncio
import logging
import threading
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar, copy_context
from typing import Any, TypeVar

from asgiref.sync import ThreadSensitiveContext, async_to_sync, sync_to_async
from django.core import mail
from django.core.cache import caches
from django.db import close_old_connections, connections, reset_queries
from django.db.backends.signals import connection_created

from actorjobs._compat.asyncio import find_running_loop
from actorjobs._compat.django import (
    adopt_locals,
    check_sync_caller,
    has_sync_caller,
    is_in_thread_sensitive_context,
    is_test_case_block,
    pop_executor,
)
from actorjobs._jobs.handler.context import running_context
from actorjobs._support.framework_hooks import find_test_thread
from actorjobs.errors import Cancel, InvalidOption
from actorjobs.integrations.django._schema import database

T = TypeVar("T")

logger = logging.getLogger("actorjobs.runtime")

ROLLED_BACK = "its transaction was rolled back"
rolled_back_runs: set[str] = set()
"""The runs that a test has rolled back, which its harness may already have claimed."""

_caller_blocks: ContextVar[Sequence[object]] = ContextVar("actorjobs_caller_blocks", default=())
"""The `atomic()` blocks that the caller of an inline handler has open."""


class _SyncConnections(threading.local):
    """A thread's connections, which Django hides while the thread runs an event loop."""

    def __init__(self) -> None:
        self.opened = weakref.WeakSet[Any]()

    def add(self, connection: Any, **_: object) -> None:
        if find_running_loop() is None:
            self.opened.add(connection)

    def list_atomic_blocks(self) -> list[object]:
        return [block for connection in self.opened for block in connection.atomic_blocks]


_sync_connections = _SyncConnections()
connection_created.connect(_sync_connections.add)


def scope_connections() -> AbstractAsyncContextManager[object]:
    """Give a handler its own connections, unless it shares the transaction of a test."""
    if find_test_thread() is not None:
        return _after_test_code()
    if _sync_connections.list_atomic_blocks():
        logger.warning(
            "This handler cannot see the test's rows, because asyncio.run() or pytest-asyncio started the event loop "
            "inside the test's transaction. Use an async test of a TestCase, async_to_sync(), or transactional_db."
        )
    return ScopedConnections()


@asynccontextmanager
async def _after_test_code() -> AsyncGenerator[None]:
    """Wait for the code that occupies the test's thread, which may yet roll back the run."""
    _caller_blocks.set(await bridge.call_sync(_sync_connections.list_atomic_blocks))
    if (ctx := running_context()) is not None and ctx.run_id in rolled_back_runs:
        raise Cancel(ROLLED_BACK)
    yield


class ScopedConnections(ThreadSensitiveContext):
    """A context manager that gives an async handler its own thread for queries.

    Django would otherwise run all handlers' queries in one thread, on one connection.
    The thread starts with the first query.
    """

    async def __aexit__(self, *error: object) -> None:
        # Without a thread, there is nothing to close. In an async Django test, queries run in the
        # test's thread, whose transaction must stay open.
        thread = pop_executor(self)
        await super().__aexit__(*error)  # type: ignore[no-untyped-call]  # pyright: ignore[reportUnknownMemberType]
        if thread is None:
            return
        # A canceled handler may have left a query running, which must finish first. Older versions
        # of asgiref would block the event loop while waiting for it. A second cancellation must not
        # leave the connections open.
        closing = thread.submit(connections.close_all)
        thread.shutdown(wait=False)
        await asyncio.wait({asyncio.wrap_future(closing)})


@contextmanager
def fresh_connections() -> Generator[None]:
    """Clean up a pooled thread's connections before and after a handler.

    Close connections that are broken or older than `CONN_MAX_AGE`, and clear the query
    log that Django keeps under `DEBUG`. The thread inherits the active language and time
    zone, but not the cache clients, which may not be thread-safe.
    """
    adopt_locals()
    for alias in caches:
        with suppress(AttributeError):
            del caches[alias]
    close_old_connections()
    try:
        yield
    finally:
        reset_queries()
        close_old_connections()


def is_in_request_or_run() -> bool:
    """Return `True` in an ASGI request or a run, which shares its event loop with others."""
    return is_in_thread_sensitive_context()


class DjangoBridge:
    """The `ThreadBridge` for Django, whose connections belong to threads."""

    def __init__(self) -> None:
        self._configured_names = _list_database_names()

    def uses_test_database(self) -> bool:
        # Django's test environment sets `outbox`.
        return hasattr(mail, "outbox") and _list_database_names() != self._configured_names

    def is_in_transaction(self) -> bool:
        opened = connections.all(initialized_only=True)
        return any(connection.in_atomic_block or _has_manual_transaction(connection) for connection in opened)

    def is_in_atomic_block(self) -> bool:
        return _has_own_block(
            block for block in _sync_connections.list_atomic_blocks() if block not in _caller_blocks.get()
        )

    def on_rollback(self, call: Callable[[], object]) -> None:
        def on_commit() -> None:
            finalizer.detach()

        # Django has no rollback hook, but a rollback drops the commit hooks.
        if _has_own_block(connections[database()].atomic_blocks):
            finalizer = weakref.finalize(on_commit, call)
            connections[database()].on_commit(on_commit)

    def has_sync_caller(self) -> bool:
        return has_sync_caller()

    def call_async(self, make: Callable[[], Awaitable[T]]) -> T:
        async def work() -> T:
            check_sync_caller()
            return await make()

        if find_running_loop() is not None:
            raise InvalidOption("Cannot make a blocking call on an event loop. Use `await` instead.")
        return copy_context().run(async_to_sync(work))

    async def call_sync(self, work: Callable[[], T]) -> T:
        self.check_loop_is_outside_atomic()
        return await sync_to_async(work)()

    def check_loop_is_outside_atomic(self) -> None:
        """Raise `InvalidOption` if this event loop blocks the thread of an `atomic()` block."""
        if self.is_in_atomic_block() or any(map(_has_manual_transaction, _sync_connections.opened)):
            raise InvalidOption(
                "An event loop that asyncio.run() starts inside atomic() cannot join the transaction. "
                "Use dispatch_sync(), runtime.run_sync(), or async_to_sync() instead."
            )


def _has_manual_transaction(connection: Any) -> bool:
    return connection.connection is not None and not (connection.autocommit or connection.in_atomic_block)


def _has_own_block(blocks: Iterable[object]) -> bool:
    """Return `True` if an `atomic()` block belongs to the application and not to a `TestCase`."""
    return not all(map(is_test_case_block, blocks))


def _list_database_names() -> list[object]:
    return [config["NAME"] for config in connections.settings.values()]


bridge = DjangoBridge()
