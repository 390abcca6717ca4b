"""Run a proxy between a trial's processes and its servers, for example to add latency."""

from __future__ import annotations

import asyncio
import selectors
import threading
from collections.abc import Generator
from contextlib import contextmanager
from typing import TypeVar

from tests.support.rabbitmq.proxy import Proxy

P = TypeVar("P", bound=Proxy)


@contextmanager
def delayed(url: str, round_trip_ms: float) -> Generator[str]:
    """Yield the URL of a proxy that delays each direction by half the round trip."""
    proxy = Proxy(url)
    proxy.delay(round_trip_ms / 2000)
    with in_background(proxy):
        yield proxy.url


@contextmanager
def in_background(proxy: P) -> Generator[P]:
    """Run a proxy in a thread."""
    # Unlike epoll, select() does not round timeouts up to whole milliseconds.
    loop = asyncio.SelectorEventLoop(selectors.SelectSelector())
    loop.run_until_complete(proxy.__aenter__())
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    try:
        yield proxy
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(proxy.__aexit__(None, None, None))
        loop.close()
