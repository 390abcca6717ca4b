"""Add network latency between a trial's processes and its servers."""

from __future__ import annotations

import asyncio
import selectors
import threading
from collections.abc import Generator
from contextlib import contextmanager

from tests.support.rabbitmq.proxy import Proxy


@contextmanager
def delayed(url: str, round_trip_ms: float) -> Generator[str]:
    """Yield the URL of a proxy that delays each direction by half the round trip."""
    # Unlike epoll, select() does not round timeouts up to whole milliseconds.
    loop = asyncio.SelectorEventLoop(selectors.SelectSelector())
    proxy = loop.run_until_complete(Proxy(url).__aenter__())
    proxy.delay(round_trip_ms / 2000)
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        yield proxy.url
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(proxy.__aexit__(None, None, None))
        loop.close()
