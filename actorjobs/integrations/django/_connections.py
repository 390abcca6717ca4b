"""Scope Django's database connections to a run, as Django does for a request."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
from contextvars import copy_context
from typing import Any, TypeVar

from asgiref.sync import AsyncToSync, SyncToAsync, ThreadSensitiveContext, async_to_sync, sync_to_async
from django.db import close_old_connections, connections, reset_queries

from actorjobs._jobs import running_context
from actorjobs._support.framework_hooks import find_test_thread
from actorjobs.errors import Cancel, InvalidOption
from actorjobs.integrations.django._schema import database

T = TypeVar("T")

ROLLED_BACK = "its transaction was rolled back"
rolled_back_runs: set[str] = set()
"""The runs that a test has rolled back, which its harness may already have claimed."""


def scope_connections() -> AbstractAsyncContextManager[object]:
    """Give a handler its own connections, unless it shares the transaction of a test."""
    return ScopedConnections() if find_test_thread() is None else _after_test_code()


@asynccontextmanager
async def _after_test_code() -> AsyncGenerator[None]:
    """Wait for the code that occupies the test's thread, which may yet roll back the run."""
    await bridge.call_sync(lambda: None)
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
        thread = SyncToAsync.context_to_thread_executor.pop(self, None)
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
    log that Django keeps under `DEBUG`.
    """
    close_old_connections()
    try:
        yield
    finally:
        reset_queries()
        close_old_connections()


class DjangoBridge:
    """The `ThreadBridge` for Django, whose connections belong to threads."""

    def is_in_transaction(self) -> bool:
        opened = connections.all(initialized_only=True)
        return any(
            connection.in_atomic_block or (connection.connection and not connection.autocommit) for connection in opened
        )

    def is_in_atomic_block(self) -> bool:
        return any(map(_has_atomic_block, connections.all(initialized_only=True)))

    def on_rollback(self, call: Callable[[], object]) -> None:
        def on_commit() -> None:
            finalizer.detach()

        # Django has no rollback hook, but a rollback drops the commit hooks.
        if _has_atomic_block(connections[database()]):
            finalizer = weakref.finalize(on_commit, call)
            connections[database()].on_commit(on_commit)

    def has_sync_caller(self) -> bool:
        # asgiref has no public API for this. A `sync_to_async` call would tell, but at the cost of a thread per run.
        return getattr(AsyncToSync.executors, "current", None) is not None

    def call_async(self, make: Callable[[], Awaitable[T]]) -> T:
        async def work() -> T:
            return await make()

        if asyncio._get_running_loop() is not None:
            raise InvalidOption("Cannot make a blocking call on an event loop. Use `await` instead.")
        return copy_context().run(async_to_sync(work))

    async def call_sync(self, work: Callable[[], T]) -> T:
        return await sync_to_async(work)()


def _has_atomic_block(connection: Any) -> bool:
    """Return `True` if the connection is inside `atomic()`, other than a `TestCase`'s own."""
    return any(not getattr(block, "_from_testcase", False) for block in connection.atomic_blocks)


bridge = DjangoBridge()
