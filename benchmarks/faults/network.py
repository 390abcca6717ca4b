"""One worker's connections to the servers, which can be cut or partitioned."""

from __future__ import annotations

from contextlib import AsyncExitStack
from typing import Self

from tests.support.rabbitmq.proxy import Proxy


class Network:
    """A TCP proxy per server, for a single worker.

    The proxies run on the caller's event loop, so the caller must not block it.
    """

    def __init__(self) -> None:
        self._proxies: list[Proxy] = []
        self._stack = AsyncExitStack()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def route(self, url: str) -> str:
        """Return a URL that reaches the same server through this network."""
        proxy = await self._stack.enter_async_context(Proxy(url))
        self._proxies.append(proxy)
        return proxy.url

    def cut(self) -> None:
        """Reset every open connection on both sides. New connections still succeed."""
        for proxy in self._proxies:
            proxy.reset()

    def partition(self) -> None:
        """Silently hold back all data in both directions, on new connections too.

        The proxy's kernel still acknowledges packets, so TCP keepalives do not detect
        the partition. Only application-level heartbeats and timeouts do.
        """
        for proxy in self._proxies:
            proxy.black_hole()

    def heal(self) -> None:
        """End a partition and deliver the delayed data, as TCP retransmission would."""
        for proxy in self._proxies:
            proxy.heal()
