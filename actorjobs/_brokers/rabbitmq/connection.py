"""Connections to the broker. A `Link` is one. It makes sure that no call of the driver hangs for ever or ends in a
cancellation that nothing asked for. A `Session` keeps a link: it reconnects by itself, to any of several hosts."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import Any, TypeVar

import aio_pika
from aio_pika.connection import make_url
from aiormq.abc import AbstractChannel, AbstractConnection
from aiormq.exceptions import (
    AMQPChannelError,
    AuthenticationError,
    ConnectionNotAllowed,
    InvalidFrameError,
    ProbableAuthenticationError,
)

from actorjobs._brokers.rabbitmq.url import BrokerUrl
from actorjobs._support.clock import Clock
from actorjobs._support.text import one_line
from actorjobs._tasks import Background, start_task
from actorjobs.errors import ActorJobsError, BrokerUnavailable, TopologyMismatch

logger = logging.getLogger("actorjobs.broker")

T = TypeVar("T")

TIMEOUT_SECONDS = 10.0
CLOSE_SECONDS = 2.0
INITIAL_BACKOFF = 0.2
MAX_BACKOFF = 5.0
SETTLED_SECONDS = 10.0
"""After a connection that lasted so long, the next pause is short again."""

for _driver in ("aiormq", "aio_pika"):
    # They log each lost connection several times, with tracebacks. Our own log has it once.
    logging.getLogger(_driver).addHandler(logging.NullHandler())

ChannelRejected = AMQPChannelError
"""The broker refused a request (403 to 406). The channel is closed, the connection is not."""


class BrokerConnectionRejected(BrokerUnavailable):
    """The broker answers and refuses the connection, or we do: wrong password, unknown virtual host, untrusted
    certificate."""


async def call_driver(work: Awaitable[T], *, timeout: float | None = TIMEOUT_SECONDS) -> T:
    """Return what the driver's call returns. `BrokerUnavailable` when the connection is lost or the broker does not
    answer, `ChannelRejected` when it refuses.

    The call has its own task. A lost connection cancels every task that waits for it, which would silently end a task
    group. And a request that is canceled half-way may break its channel.
    """
    task = asyncio.ensure_future(work)
    task.add_done_callback(_retrieve)
    await asyncio.wait({task}, timeout=timeout)
    if not task.done():
        raise BrokerUnavailable(f"the broker did not answer within {timeout:g} s")
    if task.cancelled():
        raise BrokerUnavailable("the connection to the broker was lost")
    error = task.exception()
    if error is None:
        return task.result()
    if isinstance(error, ChannelRejected):
        raise error
    raise BrokerUnavailable(f"the connection to the broker was lost: {_said(error)}") from error


def _retrieve(task: asyncio.Future[Any]) -> None:
    if not task.cancelled():
        task.exception()


class Connection:
    """A connection, open or closed."""

    def __init__(self, outer: aio_pika.abc.AbstractConnection, host: str) -> None:
        assert outer.transport is not None
        self._outer = outer
        self._connection: AbstractConnection = outer.transport.connection
        self.host = host
        self.lost = _observed(self._connection)

    @classmethod
    async def connect(cls, address: BrokerUrl, host: str, port: int, *, name: str) -> Connection:
        """Connect to one host. `BrokerUnavailable`."""
        if address.missing_files:
            raise BrokerConnectionRejected(
                f"the broker's address names {' and '.join(address.missing_files)}: not there"
            )
        url = address.url(host, port)
        properties: Any = {"connection_name": name}
        outer = aio_pika.Connection(make_url(url), client_properties=properties)
        opening = asyncio.ensure_future(outer.connect(timeout=TIMEOUT_SECONDS))
        try:
            await call_driver(opening, timeout=TIMEOUT_SECONDS + 1)
        except asyncio.CancelledError:
            await _undo(opening, outer)
            raise
        except BrokerUnavailable as error:
            await _undo(opening, outer)
            raise _failure(error, address, f"{host}:{port}") from None
        return cls(outer, f"{host}:{port}")

    @classmethod
    async def to_first(cls, address: BrokerUrl, hosts: Sequence[tuple[str, int]], *, name: str) -> Connection:
        """Connect to the first host that answers. `BrokerUnavailable` names all of them, `BrokerConnectionRejected` if all
        refuse."""
        problems: list[BrokerUnavailable] = []
        for host, port in hosts:
            try:
                return await cls.connect(address, host, port, name=name)
            except BrokerUnavailable as error:
                problems.append(error)
        kind = (
            BrokerConnectionRejected
            if all(isinstance(one, BrokerConnectionRejected) for one in problems)
            else BrokerUnavailable
        )
        raise kind("; ".join(map(str, problems)))

    @property
    def connection(self) -> aio_pika.abc.AbstractConnection:
        """The driver's connection."""
        return self._outer

    @property
    def version(self) -> str:
        """The broker's version."""
        properties: Any = self._connection.server_properties
        return str(properties.get("version", "unknown"))

    @property
    def is_lost(self) -> bool:
        return self.lost.done()

    @property
    def why_lost(self) -> str:
        """Why the connection ended."""
        if self.lost.cancelled():
            return "the broker has missed its heartbeats"
        if not self.lost.done() or (error := self.lost.exception()) is None:
            return "the connection was closed"
        return _said(error)

    async def is_blocked(self) -> bool:
        """Whether the broker has stopped reading from this connection, because it has no memory or disk left."""
        ready = asyncio.ensure_future(self._connection.ready())
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        try:
            return not ready.done() and not self.is_lost
        finally:
            ready.cancel()

    async def channel(self, *, confirms: bool = False) -> AbstractChannel:
        """A new channel. `BrokerUnavailable`. With `confirms`, publishing returns when the broker has the message, and
        raises `BrokerUnavailable` if it did not take it."""
        return await call_driver(self._connection.channel(publisher_confirms=confirms, on_return_raises=confirms))

    async def close(self) -> None:
        """Close the connection. If this is canceled, it still waits until the connection is closed, and then raises."""
        closing = asyncio.ensure_future(call_driver(self._outer.close(), timeout=CLOSE_SECONDS))
        try:
            with suppress(BrokerUnavailable, ChannelRejected):
                await asyncio.shield(closing)
        except asyncio.CancelledError:
            await asyncio.wait({closing})
            with suppress(BrokerUnavailable, ChannelRejected):
                closing.result()
            raise


@asynccontextmanager
async def connect_first(address: BrokerUrl, *, name: str) -> AsyncGenerator[Connection]:
    """A connection to the first host that answers, for the duration of the block. `BrokerUnavailable`."""
    link = await Connection.to_first(address, address.hosts, name=name)
    try:
        yield link
    finally:
        await link.close()


def _failure(error: BrokerUnavailable, address: BrokerUrl, host: str) -> BrokerUnavailable:
    """Why there is no connection to this host, and whether a person has to solve it."""
    cause = error.__cause__
    if isinstance(cause, InvalidFrameError) and "Connection.OpenOk" in str(cause):
        # the driver has no message for a broker that closes the connection here
        why = f"virtual host {address.vhost!r} is not there, or not open to user {address.user!r}"
        return BrokerConnectionRejected(f"{host}: {why}")
    if isinstance(cause, AuthenticationError | ProbableAuthenticationError):
        return BrokerConnectionRejected(
            f"{host}: the broker does not let user {address.user!r} in: the password may be wrong"
        )
    kind = BrokerConnectionRejected if _needs_person(cause) else BrokerUnavailable
    return kind(f"{host}: {error if cause is None else _said(cause)}")


async def _undo(opening: asyncio.Task[None], outer: aio_pika.abc.AbstractConnection) -> None:
    """Close a connection that was being made when the caller gave up. Otherwise the driver would log an error later."""
    opening.cancel()
    await asyncio.wait({opening}, timeout=CLOSE_SECONDS)
    with suppress(BrokerUnavailable, ChannelRejected):
        await call_driver(outer.close(), timeout=CLOSE_SECONDS)


def on_close(channel: AbstractChannel, call: Callable[[], object]) -> asyncio.Future[Any]:
    """Call `call` when the channel ends, or when the broker ends a consumer on it. Cancel the returned future to stop
    that."""
    channel.on_consumer_cancel_callbacks.add(lambda _frame: call())
    ended = _observed(channel)
    ended.add_done_callback(lambda done: None if done.cancelled() else call())
    return ended


def describe_close(ended: asyncio.Future[Any]) -> str:
    """Why the channel ended, from what `on_end` returned."""
    error = None if ended.cancelled() else ended.exception()
    return "it was closed" if error is None else _said(error)


def _observed(resource: Any) -> asyncio.Future[Any]:
    """A future that is done when a connection or channel of the driver ends."""
    observer: asyncio.Future[Any] = resource.closing
    return observer


async def close_channel(channel: AbstractChannel) -> None:
    """Close a channel, even if it is already gone."""
    with suppress(BrokerUnavailable, ChannelRejected):
        await call_driver(channel.close(), timeout=CLOSE_SECONDS)


def _needs_person(error: BaseException | None) -> bool:
    """Whether trying again cannot help: a wrong password or an untrusted certificate."""
    refusals = (AuthenticationError, ProbableAuthenticationError, ConnectionNotAllowed, ssl.SSLCertVerificationError)
    return error is not None and (isinstance(error, refusals) or _needs_person(error.__cause__))


def _said(error: BaseException) -> str:
    """The error in one line."""
    if isinstance(error, asyncio.CancelledError):
        return "the broker has missed its heartbeats"
    if isinstance(error, TimeoutError):
        return f"no answer within {TIMEOUT_SECONDS:g} s"
    words = one_line(str(error))
    return f"{type(error).__name__}: {words}" if words else type(error).__name__


Work = Callable[[Connection], Coroutine[Any, Any, None]]


class Session:
    """One connection. `work(link)` runs on each connection and is canceled when that is lost."""

    def __init__(self, *, role: str, address: BrokerUrl, name: str, work: Work, clock: Clock, random: Random) -> None:
        self.role = role
        self._address = address
        self._name = f"actorjobs:{role}:{name}"
        self._work = work
        self._clock = clock
        self._random = random
        self._background = Background(name=f"actorjobs-broker-{role}", work=self._run)
        self.connection: Connection | None = None
        self.connections = 0
        self.last_error: str | None = None
        """Why there is no connection, or why its work fails. None when all is well, and until the first attempt to
        connect has ended."""
        self._since = clock.monotonic()
        self._tried = asyncio.Event()
        self._refusal: ActorJobsError | None = None

    @property
    def health(self) -> str | None:
        """What is wrong, in one line. None when all is well."""
        if self.last_error is None:
            return None
        return f"for {self._clock.monotonic() - self._since:.0f} s: {self.last_error}"

    def __repr__(self) -> str:
        state = "not connected" if self.connection is None else "connected"
        return f"Session({self.role!r}, {self.health or state}, connections={self.connections})"

    def start(self) -> None:
        self._background.start()

    async def stop(self) -> None:
        await self._background.stop()

    async def wait_for_first_attempt(self) -> None:
        """Wait for the first attempt to connect. `BrokerConnectionRejected` or `TopologyMismatch` for problems that a person has
        to solve. A broker that is down is no error."""
        await self._tried.wait()
        if self._refusal is not None:
            raise self._refusal

    async def _run(self) -> None:
        pauses = 0
        while True:
            began = self._clock.monotonic()
            try:
                await self._one_connection()
            except ActorJobsError as error:
                self._refusal = error if isinstance(error, BrokerConnectionRejected | TopologyMismatch) else None
                self._note(str(error))
            self._tried.set()
            if self._clock.monotonic() - began > SETTLED_SECONDS:
                pauses = 0
            longest = min(MAX_BACKOFF, INITIAL_BACKOFF * 2**pauses)
            pauses = min(pauses + 1, 10)
            # A random part of the pause, so that many processes do not reconnect at the same time.
            await self._clock.sleep(self._random.uniform(longest / 4, longest))

    async def _one_connection(self) -> None:
        link = await self._connect()
        working: asyncio.Task[None] | None = None
        try:
            self.connection = link
            self.connections += 1
            working = start_task(self._work(link))
            working.add_done_callback(_retrieve)
            await asyncio.wait({working, link.lost}, return_when=asyncio.FIRST_COMPLETED)
            raise self._why_over(working) if working.done() else BrokerUnavailable(link.why_lost)
        finally:
            self.connection = None
            try:
                if working is not None:
                    working.cancel()
                    await asyncio.wait({working})
            finally:
                await link.close()

    async def _connect(self) -> Connection:
        """A connection to the first host that answers, in random order. `BrokerUnavailable` names all of them."""
        hosts = list(self._address.hosts)
        self._random.shuffle(hosts)
        return await Connection.to_first(self._address, hosts, name=self._name)

    def _why_over(self, working: asyncio.Task[None]) -> ActorJobsError:
        """Why the work has ended. Its errors only end this connection."""
        if working.cancelled():  # the driver cancels tasks that wait for what it closes
            return BrokerUnavailable("its work was canceled from within")
        error = working.exception()
        if error is None or isinstance(error, ActorJobsError):
            return error or BrokerUnavailable("its work ended")
        if isinstance(error, ChannelRejected):
            return BrokerUnavailable(f"the broker refused: {error}")
        logger.error("the broker's %s connection failed, it will be made again", self.role, exc_info=error)
        return BrokerUnavailable(f"{type(error).__name__}: {error}")

    def ready(self) -> None:
        """The work calls this when it has begun."""
        if self.last_error is not None and self.connections > 1:
            logger.info("broker: the %s connection is back", self.role)
        self.last_error = None
        self._tried.set()

    def _note(self, problem: str) -> None:
        if self.last_error is None or self.connections == 0:
            self._since = self._clock.monotonic()
        if problem != self.last_error:
            logger.warning("broker: no %s connection: %s", self.role, problem)
        self.last_error = problem
