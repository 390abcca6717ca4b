"""A run is to Django's connections what a request is: it has its own, and they end with it."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from contextlib import contextmanager

from asgiref.sync import SyncToAsync, ThreadSensitiveContext
from django.db import close_old_connections, connections, reset_queries


class ScopedConnections(ThreadSensitiveContext):
    """For async code. Django would perform all its queries in one thread, and so on one connection. Here they have a
    thread of their own, from the first query on."""

    async def __aexit__(self, *error: object) -> None:
        # No thread, nothing to close. In an async test of Django's, queries are done by the thread of the test, whose
        # transaction must go on.
        thread = SyncToAsync.context_to_thread_executor.pop(self, None)
        await super().__aexit__(*error)  # type: ignore[no-untyped-call]  # pyright: ignore[reportUnknownMemberType]
        if thread is None:
            return
        # A canceled handler may have left a query behind, which ends first. Older releases of asgiref would block the
        # event loop until then, and a second cancellation must not leave the connections open.
        closing = thread.submit(connections.close_all)
        thread.shutdown(wait=False)
        await asyncio.wait({asyncio.wrap_future(closing)})


@contextmanager
def fresh_connections() -> Generator[None]:
    """For a handler in a thread, which others will use after it: replace connections that are broken or too old
    (`CONN_MAX_AGE`), and forget the queries that Django keeps under `DEBUG`."""
    close_old_connections()
    try:
        yield
    finally:
        reset_queries()
        close_old_connections()
