"""Connect to RabbitMQ and reconnect after failures.

`Connection` wraps one driver connection, so that no driver call hangs forever or raises
a spurious `CancelledError`. `Session` keeps a connection open by reconnecting to any of
the configured hosts.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context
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
from pamqp.exceptions import AMQPInternalError

from actorjobs._brokers.rabbitmq.replies import is_capacity_limit, is_channel_limit
from actorjobs._brokers.rabbitmq.url import BrokerUrl
from actorjobs._compat.amqp import channel_max, find_close_frame, is_own_connection
from actorjobs._model.retry import Exponential
from actorjobs._support.clock import Clock, Timer
from actorjobs._support.text import one_line
from actorjobs._tasks import Background, Cancellation, guard_cancellation, start_task
from actorjobs.errors import ActorJobsError, BrokerUnavailable, TopologyMismatch
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

logger = logging.getLogger("actorjobs.broker")

T = TypeVar("T")

TIMEOUT_SECONDS = 10.0
CLOSE_SECONDS = 2.0
ALARM_SECONDS = 0.5
FRAME_BUFFER_SIZE = 600
"""The number of frames that a channel can receive per event loop iteration.

The driver's default of 10 amounts to three messages, which a busy pool outpaces.
"""
RECONNECT_BACKOFF = Exponential(0.2, cap=5, jitter=0)
SETTLED_SECONDS = 10.0
"""The connection lifetime after which the reconnect backoff resets."""

BLOCKED_MESSAGE = "RabbitMQ has blocked the connection because it is low on memory or disk space."

for _driver in ("aiormq", "aio_pika"):
    # The drivers log each lost connection several times with tracebacks. `Session` logs it once.
    logging.getLogger(_driver).addHandler(logging.NullHandler())

ChannelRejected = AMQPChannelError
"""A rejected request (AMQP 403 to 406), which closes the channel but not the connection."""


class BrokerConnectionRejected(BrokerUnavailable):
    """A connection failure that retrying cannot fix.

    Examples are a wrong password, an unknown virtual host, and an untrusted
    certificate.
    """


class BrokerLimitReached(BrokerUnavailable):
    """RabbitMQ has no room for another queue or exchange. The connection stays open."""


class BrokerTimeout(BrokerUnavailable):
    """RabbitMQ has not replied to a request. The connection may still be open."""


async def call_driver(work: Awaitable[T], *, timeout: float | None = TIMEOUT_SECONDS) -> T:
    """Await a driver call in a separate task and return its result.

    The separate task is needed for two reasons. A lost connection cancels every task
    that is waiting on it, which would silently end a task group. Canceling a request
    midway can also break its channel.

    Raises:
        BrokerUnavailable: The connection was lost, or the call timed out.
        ChannelRejected: The broker rejected the request.
    """
    with suppress_instrumentation():  # Sentry would also report the errors with which the driver ends its tasks.
        task = asyncio.ensure_future(work)
    task.add_done_callback(_retrieve_exception)
    await asyncio.wait({task}, timeout=timeout)
    if not task.done():
        raise BrokerTimeout(f"The broker did not respond within {timeout:g} s.")
    if task.cancelled():
        raise BrokerUnavailable("The connection to the broker was lost.")
    error = task.exception()
    if error is None:
        return task.result()
    if isinstance(error, ChannelRejected):
        raise error
    raise _lost_connection_error(error) from error


async def send(work: Awaitable[object]) -> None:
    """Await a driver call that has no reply, without the task that `call_driver` needs.

    Such a call only queues frames, so canceling it is safe. Use this only in tasks that
    are canceled when the connection is lost, because the call may then never return.

    Raises:
        BrokerUnavailable: The connection was lost, or the channel is closed.
        ChannelRejected: The broker rejected an earlier request.
    """
    try:
        await guard_cancellation(work)
    except ChannelRejected:
        raise
    except Exception as error:
        raise _lost_connection_error(error) from error


def _lost_connection_error(cause: BaseException) -> BrokerUnavailable:
    return BrokerUnavailable(f"The connection to the broker was lost: {_describe_error(cause)}")


def _retrieve_exception(task: asyncio.Future[Any]) -> None:
    if not task.cancelled():
        task.exception()


class Connection:
    """A single connection to the broker."""

    def __init__(self, driver_connection: aio_pika.abc.AbstractConnection, host: str, publisher: str | None) -> None:
        assert driver_connection.transport is not None
        self.connection = driver_connection
        self._connection: AbstractConnection = driver_connection.transport.connection
        self.host = host
        self.publisher = publisher
        """The only `user_id` that RabbitMQ accepts on this connection, if it is known."""
        self.lost = _closing_future(self._connection)

    @classmethod
    async def connect(cls, url: BrokerUrl, host: str, port: int, *, name: str) -> Connection:
        """Connect to one host.

        Raises:
            BrokerUnavailable: The connection failed.
        """
        if url.missing_files:
            raise BrokerConnectionRejected(
                f"The broker URL refers to a path that does not exist: {', '.join(url.missing_files)}."
            )
        host_url = url.url(host, port)
        properties: Any = {"connection_name": name}
        driver_connection = aio_pika.Connection(make_url(host_url), client_properties=properties)
        with suppress_instrumentation():
            context = copy_context()  # The driver's reader task inherits this context.
        context.run(is_own_connection.set, True)
        context.run(channel_max.set, url.channel_max)
        timeout = url.connect_timeout_seconds or TIMEOUT_SECONDS
        opening = asyncio.create_task(driver_connection.connect(timeout=timeout), context=context)
        try:
            await call_driver(opening, timeout=timeout + 1)
        except asyncio.CancelledError:
            await _abort_connect(opening, driver_connection)
            raise
        except BrokerUnavailable as error:
            await _abort_connect(opening, driver_connection)
            raise _connection_error(error, url, f"{host}:{port}", timeout) from None
        return cls(driver_connection, f"{host}:{port}", url.publisher)

    @classmethod
    async def connect_any(cls, url: BrokerUrl, hosts: Sequence[tuple[str, int]], *, name: str) -> Connection:
        """Connect to the first available host, with the current credentials.

        Raises:
            BrokerConnectionRejected: Every host rejected the connection.
            BrokerUnavailable: No host is available. The message lists each host's
                error.
        """
        url = await url.renew(TIMEOUT_SECONDS)
        errors: list[BrokerUnavailable] = []
        for host, port in hosts:
            try:
                return await cls.connect(url, host, port, name=name)
            except BrokerUnavailable as error:
                errors.append(error)
        is_rejected = all(isinstance(failure, BrokerConnectionRejected) for failure in errors)
        error_class = BrokerConnectionRejected if is_rejected else BrokerUnavailable
        raise error_class("; ".join(map(str, errors)))

    @property
    def version(self) -> str:
        """The broker's version."""
        properties: Any = self._connection.server_properties
        return str(properties.get("version", "unknown"))

    @property
    def is_lost(self) -> bool:
        return self.lost.done()

    @property
    def close_reason(self) -> str:
        """The reason that the connection closed."""
        if self.lost.cancelled():
            return "The broker stopped sending heartbeats."
        error = self.lost.exception() if self.lost.done() else None
        if error is None:
            return "The connection was closed."
        return _describe_error(error)

    async def is_blocked(self) -> bool:
        """Return `True` if a memory or disk alarm has blocked this connection."""
        # The driver has no flag for this, but `ready` suspends only while blocked.
        task = asyncio.current_task()
        assert task is not None
        cancellation = Cancellation(task)
        interruption = task.get_loop().call_soon(cancellation.force)
        try:
            await self._connection.ready()
        except asyncio.CancelledError:
            # Before Python 3.11.3, `asyncio.timeout` would re-raise this during a canceled task's cleanup.
            if not cancellation.withdraw():
                raise
            return not self.is_lost
        finally:
            interruption.cancel()
        return False

    async def has_alarm(self) -> bool:
        """Check for a memory or disk alarm, which leaves this connection blocked."""
        # RabbitMQ reports an alarm only to connections that publish. This message is unroutable.
        with suppress(BrokerUnavailable, ChannelRejected):
            channel = await self.channel()
            await call_driver(channel.basic_publish(b"", routing_key=""))
        await asyncio.sleep(ALARM_SECONDS)
        return await self.is_blocked()

    async def channel(self, *, confirms: bool = False) -> AbstractChannel:
        """Open a channel.

        With `confirms`, a publish waits for the broker's confirmation and fails if the
        broker does not accept the message.

        Raises:
            BrokerUnavailable: The connection was lost.
        """
        opening = self._connection.channel(
            publisher_confirms=confirms, on_return_raises=confirms, frame_buffer_size=FRAME_BUFFER_SIZE
        )
        return await call_driver(opening)

    async def aio_pika_channel(self) -> aio_pika.abc.AbstractChannel:
        """Open an aio-pika channel in confirm mode.

        Raises:
            BrokerUnavailable: The connection was lost.
        """
        channel = aio_pika.Channel(self.connection, publisher_confirms=True, on_return_raises=True)
        await call_driver(channel.initialize())
        return channel

    @asynccontextmanager
    async def temporary_channel(self, *, confirms: bool = False) -> AsyncGenerator[AbstractChannel]:
        """Open a channel for the duration of the block. See `channel`."""
        channel = await self.channel(confirms=confirms)
        try:
            yield channel
        finally:
            await close_channel(channel)

    async def close(self) -> None:
        """Close the connection, deferring any cancellation until it is closed."""
        closing = asyncio.ensure_future(call_driver(self.connection.close(), timeout=CLOSE_SECONDS))
        try:
            with suppress(BrokerUnavailable, ChannelRejected):
                await asyncio.wait({closing})  # After a cancellation, Python 3.14's `shield` would log an error.
                closing.result()
        except asyncio.CancelledError:
            await asyncio.wait({closing})
            with suppress(BrokerUnavailable, ChannelRejected):
                closing.result()
            raise


@asynccontextmanager
async def connect_first(url: BrokerUrl, *, name: str) -> AsyncGenerator[Connection]:
    """Connect to the first available host for the duration of the block.

    Raises:
        BrokerUnavailable: No host is available.
    """
    connection = await Connection.connect_any(url, url.hosts, name=name)
    try:
        yield connection
    finally:
        await connection.close()


def _connection_error(error: BrokerUnavailable, url: BrokerUrl, host: str, timeout: float) -> BrokerUnavailable:
    """Build the error for a failed connection, classified by whether retrying can help."""
    cause = error.__cause__
    if cause is None:
        return BrokerUnavailable(f"{host}: {error}")
    if isinstance(cause, TimeoutError):
        return BrokerUnavailable(f"{host}: No response within {timeout:g} s.")
    # The driver has no specific error for a broker that refuses to open the virtual host.
    close = find_close_frame(cause) if isinstance(cause, InvalidFrameError) else None
    if close is not None:
        if is_capacity_limit(str(close.reply_text)) or close.reply_code == AMQPInternalError.value:
            return BrokerUnavailable(f"{host}: {close.reply_text}")
        reason = f"Virtual host {url.vhost!r} does not exist, or user {url.user!r} cannot access it."
        return BrokerConnectionRejected(f"{host}: {reason}")
    if isinstance(cause, AuthenticationError | ProbableAuthenticationError):
        return BrokerConnectionRejected(f"{host}: Authentication failed for user {url.user!r}. Check the password.")
    error_class = BrokerConnectionRejected if _is_permanent(cause) else BrokerUnavailable
    return error_class(f"{host}: {_describe_error(cause)}")


async def _abort_connect(opening: asyncio.Task[None], driver_connection: aio_pika.abc.AbstractConnection) -> None:
    """Close a partly opened connection, which the driver would otherwise log later."""
    opening.cancel()
    await asyncio.wait({opening}, timeout=CLOSE_SECONDS)
    with suppress(BrokerUnavailable, ChannelRejected):
        await call_driver(driver_connection.close(), timeout=CLOSE_SECONDS)


def on_close(channel: AbstractChannel, call: Callable[[], object]) -> asyncio.Future[Any]:
    """Register a callback for when the channel closes or the broker cancels a consumer.

    Cancel the returned future to stop watching the channel.
    """

    def call_unless_canceled(future: asyncio.Future[Any]) -> None:
        if not future.cancelled():
            call()

    channel.on_consumer_cancel_callbacks.add(lambda _frame: call())
    closed = _closing_future(channel)
    closed.add_done_callback(call_unless_canceled)
    return closed


def describe_close(closed: asyncio.Future[Any]) -> str:
    """Describe why a channel closed, given the future that `on_close` returned."""
    error = None if closed.cancelled() else closed.exception()
    if error is None:
        return "The channel was closed."
    return _describe_error(error)


def _closing_future(resource: Any) -> asyncio.Future[Any]:
    """Return a future that completes when a driver connection or channel closes."""
    observer: asyncio.Future[Any] = resource.closing
    return observer


async def close_channel(channel: AbstractChannel | aio_pika.abc.AbstractChannel) -> None:
    """Close a channel, ignoring errors if it is already closed."""
    with suppress(BrokerUnavailable, ChannelRejected):
        await call_driver(channel.close(), timeout=CLOSE_SECONDS)


def _is_permanent(error: BaseException) -> bool:
    """Return `True` if retrying cannot help, as with a wrong password or certificate."""
    permanent = (AuthenticationError, ProbableAuthenticationError, ConnectionNotAllowed, ssl.SSLCertVerificationError)
    if isinstance(error, permanent):
        return True
    return error.__cause__ is not None and _is_permanent(error.__cause__)


def _describe_error(error: BaseException) -> str:
    """Describe an error on one line."""
    if isinstance(error, asyncio.CancelledError):
        return "The broker stopped sending heartbeats."
    if isinstance(error, TimeoutError):
        return f"No response within {TIMEOUT_SECONDS:g} s."
    message = one_line(str(error))
    return f"{type(error).__name__}: {message}" if message else type(error).__name__


Work = Callable[[Connection], Coroutine[Any, Any, None]]


class Session:
    """A connection that reconnects automatically.

    `work(connection)` runs on each new connection and is canceled when the connection
    is lost.
    """

    def __init__(self, *, role: str, url: BrokerUrl, name: str, work: Work, clock: Clock, random: Random) -> None:
        self.role = role
        self._url = url
        self._name = f"actorjobs:{role}:{name}"
        self._work = work
        self._clock = clock
        self._random = random
        self._background = Background(name=f"actorjobs-broker-{role}", work=self._run)
        self.connection: Connection | None = None
        self.connections = 0
        self.last_error: str | None = None
        """The latest connection or task error, cleared once the session is ready."""
        self._since = clock.monotonic()
        self._attempted = asyncio.Event()
        self._permanent_error: ActorJobsError | None = None
        self._recovery: Timer | None = None

    @property
    def health(self) -> str | None:
        """A one-line description of the current outage, or `None` if healthy."""
        if self.last_error is None:
            return None
        return f"Unavailable for {self._clock.monotonic() - self._since:.0f} s: {self.last_error}"

    @property
    def is_first_attempt(self) -> bool:
        """Whether `wait_for_first_attempt` is still waiting, and would raise an error."""
        return not self._attempted.is_set()

    def __repr__(self) -> str:
        state = self.health
        if state is None:
            state = "not connected" if self.connection is None else "connected"
        return f"Session({self.role!r}, {state}, connections={self.connections})"

    def start(self) -> None:
        self._background.start()

    async def stop(self) -> None:
        await self._background.stop()

    async def wait_for_first_attempt(self) -> None:
        """Wait for the first connection attempt. A broker that is down is not an error.

        Raises:
            BrokerConnectionRejected: The broker rejected the connection.
            TopologyMismatch: The topology cannot be declared or used.
        """
        await self._attempted.wait()
        if self._permanent_error is not None:
            raise self._permanent_error

    async def _run(self) -> None:
        retries = 0
        while True:
            started_at = self._clock.monotonic()
            try:
                await self._run_connection()
            except ActorJobsError as error:
                is_permanent = isinstance(error, BrokerConnectionRejected | TopologyMismatch)
                self._permanent_error = error if is_permanent else None
                self._record_error(str(error))
            self._attempted.set()
            if self._clock.monotonic() - started_at > SETTLED_SECONDS:
                retries = 0
            retries += 1
            backoff = RECONNECT_BACKOFF.after(retries, self._random.random)
            # Jitter keeps many processes from reconnecting at the same time.
            await self._clock.sleep(self._random.uniform(backoff / 4, backoff))

    async def _run_connection(self) -> None:
        connection = await self._connect()
        task: asyncio.Task[None] | None = None
        try:
            self.connection = connection
            self.connections += 1
            task = start_task(self._work(connection))
            task.add_done_callback(_retrieve_exception)
            await asyncio.wait({task, connection.lost}, return_when=asyncio.FIRST_COMPLETED)
            if connection.is_lost:
                raise BrokerUnavailable(connection.close_reason)
            raise self._task_error(task)
        finally:
            self.connection = None
            if self._recovery is not None:
                self._recovery.cancel()
            try:
                if task is not None:
                    task.cancel()
                    await asyncio.wait({task})
            finally:
                await connection.close()

    async def _connect(self) -> Connection:
        """Connect to the first available host, trying the hosts in random order."""
        hosts = list(self._url.hosts)
        self._random.shuffle(hosts)
        return await Connection.connect_any(self._url, hosts, name=self._name)

    def _task_error(self, task: asyncio.Task[None]) -> ActorJobsError:
        """Return the error for a task that has exited, which causes a reconnect."""
        if task.cancelled():  # The driver cancels tasks that are waiting on a resource it closes.
            return BrokerUnavailable("The driver canceled the connection's task.")
        error = task.exception()
        if error is None:
            return BrokerUnavailable("The connection's task exited unexpectedly.")
        if isinstance(error, ActorJobsError):
            return error
        if isinstance(error, ChannelRejected):
            return BrokerUnavailable(f"The broker rejected a request: {error}")
        logger.error("Broker %s connection failed, reconnecting", self.role, exc_info=error)
        return BrokerUnavailable(f"{type(error).__name__}: {error}")

    def ready(self) -> None:
        """Mark the session as healthy. `work` calls this once its setup is complete."""
        if self.last_error is not None and is_channel_limit(self.last_error):
            # The next channel or consumer may close this connection too.
            self._recovery = self._clock.call_later(SETTLED_SECONDS, self._clear_error)
        else:
            self._clear_error()
        self._permanent_error = None
        self._attempted.set()

    def _clear_error(self) -> None:
        if self.last_error is not None and self.connections > 1:
            logger.info("Broker %s connection restored", self.role)
        self.last_error = None

    def _record_error(self, message: str) -> None:
        if self.last_error is None or self.connections == 0:
            self._since = self._clock.monotonic()
        if message != self.last_error:
            logger.warning("Broker %s connection unavailable: %s", self.role, message)
        self.last_error = message
