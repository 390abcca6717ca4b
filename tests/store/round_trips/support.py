"""Count the round trips of an operation on the wire."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, TypeVar

from sqlalchemy.engine import make_url

from actorjobs._store.store import Store, open_store
from actorjobs._support.clock import SystemClock
from tests.support.rabbitmq.proxy import Proxy, read_chunks

F = TypeVar("F", bound=Callable[..., Awaitable[None]])


@dataclass(kw_only=True)
class Trial:
    """One execution of an operation, in a new namespace.

    Attributes:
        size: The number of runs, keys, or batches to work on.
        url: The URL of the database, through the proxy that counts round trips.
        store: An open store on the real clock, which runs nothing in the background.
    """

    size: int
    url: str
    namespace: str
    store: Store
    proxy: CountingProxy
    round_trips: int = 0

    @contextmanager
    def measure(self) -> Generator[None]:
        """Count the round trips in the block."""
        before = self.proxy.round_trips
        yield
        self.round_trips += self.proxy.round_trips - before


class Operation(NamedTuple):
    perform: Callable[[Trial], Awaitable[None]]
    size: int
    at_most: int | None


OPERATIONS: dict[str, Operation] = {}


def operation(variant: str = "", *, size: int = 12, at_most: int | None = None, **arguments: Any) -> Callable[[F], F]:
    """Register a function that prepares a `Trial` and measures one operation.

    Args:
        variant: A suffix for the name, if the function is registered more than once.
        size: The size of the larger trial.
        at_most: A limit on the round trips of the larger trial.
        **arguments: Keyword arguments for the function.
    """

    def register(function: F) -> F:
        name = f"{function.__name__} {variant}".strip().replace(" ", "_")
        assert name not in OPERATIONS
        OPERATIONS[name] = Operation(partial(function, **arguments), size, at_most)
        return function

    return register


async def count_round_trips(url: str, perform: Callable[[Trial], Awaitable[None]], size: int) -> int:
    namespace = f"trial-{os.urandom(6).hex()}"
    async with CountingProxy(url) as proxy:
        # A virtual clock would hide the queries for the server's time.
        store = await open_store(proxy.url, namespace=namespace, clock=SystemClock())
        trial = Trial(size=size, url=proxy.url, namespace=namespace, store=store, proxy=proxy)
        try:
            await store.open()
            await perform(trial)
        finally:
            await store.close()
    return trial.round_trips


class CountingProxy(Proxy):
    """A proxy that counts requests by parsing the protocol, so that timing cannot matter."""

    def __init__(self, url: str) -> None:
        self._is_postgres = url.startswith("postgres")
        query = {"sslmode": "disable"} if self._is_postgres else {}
        super().__init__(make_url(url).set(query=query).render_as_string(hide_password=False))
        self.round_trips = 0

    def read_messages(
        self, from_client: asyncio.StreamReader, from_server: asyncio.StreamReader, client: asyncio.StreamWriter
    ) -> tuple[AsyncIterator[bytes], AsyncIterator[bytes]]:
        read_requests = self._read_postgres if self._is_postgres else self._read_mysql
        return read_requests(from_client), read_chunks(from_server)

    async def _read_postgres(self, reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
        """Count each Query, and each Sync after an Execute. Preparing is a one-time cost."""
        length = await reader.readexactly(4)  # The startup message has no type.
        yield length + await reader.readexactly(int.from_bytes(length) - 4)
        previous = b""
        while header := await reader.readexactly(5):
            self.round_trips += header[:1] == b"Q" or previous + header[:1] == b"ES"
            previous = header[:1]
            yield header + await reader.readexactly(int.from_bytes(header[1:]) - 4)

    async def _read_mysql(self, reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
        """Count the packets with sequence number 0, each of which starts a command."""
        while header := await reader.readexactly(4):
            self.round_trips += header[3] == 0
            yield header + await reader.readexactly(int.from_bytes(header[:3], "little"))
