"""Scope Django's database connections to a run, as Django does for a request."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import contextmanager

from asgiref.sync import SyncToAsync, ThreadSensitiveContext
from django.db import close_old_connections, connections, reset_queries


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


def is_in_atomic_block() -> bool:
    """Return `True` if this thread is inside `atomic()`, other than a `TestCase`'s own."""
    blocks = (block for connection in connections.all(initialized_only=True) for block in connection.atomic_blocks)
    return any(not getattr(block, "_from_testcase", False) for block in blocks)
