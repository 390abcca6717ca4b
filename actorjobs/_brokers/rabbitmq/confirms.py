"""Publish messages that must not be lost, with publisher confirms.

A job message and a rejected copy have no run in the store, so a publish succeeds only
after RabbitMQ has confirmed that a queue stored the message. `PublishRejected` means that
RabbitMQ did not store it. After any other error, the outcome is unknown.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from random import SystemRandom
from typing import Any, Generic, TypeVar
from weakref import WeakValueDictionary

import aio_pika
from aiormq.abc import AbstractChannel
from aiormq.exceptions import DeliveryError, PublishError

from actorjobs._brokers.job_message import JobMessage
from actorjobs._brokers.rabbitmq.connection import (
    BLOCKED_MESSAGE,
    TIMEOUT_SECONDS,
    ChannelRejected,
    Connection,
    Session,
    call_driver,
    close_channel,
)
from actorjobs._brokers.rabbitmq.topology import Topology
from actorjobs._brokers.rabbitmq.url import BrokerUrl
from actorjobs._model.run import new_id
from actorjobs._support.clock import SystemClock
from actorjobs._support.text import one_line
from actorjobs.errors import BrokerUnavailable, UnknownQueue

ChannelT = TypeVar("ChannelT", AbstractChannel, aio_pika.abc.AbstractChannel)

RECONNECT_TIMEOUT = 5.0
"""The time that a dispatch waits for a connection, which covers a node's failover."""
RECONNECT_POLL_INTERVAL = 0.05
NACK_RETRY_DELAY = 0.25


class PublishRejected(BrokerUnavailable):
    """RabbitMQ has definitely not stored the message."""


class QueueNotDeclared(UnknownQueue, PublishRejected):
    """The queue does not exist in RabbitMQ. It is misspelled or not declared yet."""


class PublishNacked(BrokerUnavailable):
    """The queue is full or has no leader, either of which may be brief."""


async def wait_for_confirm(publishing: Awaitable[object], queue: str) -> None:
    """Await a publish to `queue` on a channel in confirm mode.

    Raises:
        QueueNotDeclared: The queue does not exist, and the message is mandatory.
        PublishNacked: The queue is full or has no leader.
        ChannelRejected: The broker rejected the request.
        BrokerUnavailable: The message was not confirmed, but may have been stored.
    """
    try:
        await call_driver(publishing)
    except BrokerUnavailable as error:
        if isinstance(error.__cause__, PublishError):
            raise QueueNotDeclared(
                f"Queue {queue} does not exist in RabbitMQ. Check the queue name and the namespace, then "
                "start a worker for the queue or run `actorjobs topology apply`."
            ) from None
        if isinstance(error.__cause__, DeliveryError):
            raise PublishNacked(f"Queue {queue} is full or has lost its quorum.") from None
        raise


class ConfirmedPublisher(Generic[ChannelT]):
    """A publisher that returns only after a queue has stored the message."""

    def __init__(self, open_channel: Callable[[Connection], Awaitable[ChannelT]]) -> None:
        """Create a publisher. `open_channel` must return a channel in confirm mode."""
        self._open_channel: Callable[[Connection], Awaitable[ChannelT]] = open_channel
        self._connection: Connection | None = None
        self._channel: ChannelT | None = None
        """The channel for new publishes. An earlier channel closes after its last confirm."""
        self._opening = asyncio.Lock()
        self._in_flight: Counter[ChannelT] = Counter()
        self._message_locks: WeakValueDictionary[str | None, asyncio.Lock] = WeakValueDictionary()

    async def publish(
        self, connection: Connection, queue: str, message_id: str | None, send: Callable[[ChannelT], Awaitable[object]]
    ) -> None:
        """Call `send`, which publishes a mandatory message to `queue`, and await the confirm.

        Raises:
            QueueNotDeclared: The queue does not exist.
            PublishRejected: The user lacks permission, or the connection is blocked.
            BrokerUnavailable: The message was not confirmed, but may have been stored.
        """
        # aiormq 7.2 matches a returned message to its publish by ID. If two with the
        # same ID were in flight, one could be reported as stored although it was not.
        async with self._message_locks.setdefault(message_id, asyncio.Lock()):
            try:
                async with self._use_channel(connection) as channel:
                    await wait_for_confirm(send(channel), queue)
            except ChannelRejected as error:
                raise PublishRejected(f"RabbitMQ rejected a message for {queue}: {one_line(str(error))}") from None

    @asynccontextmanager
    async def _use_channel(self, connection: Connection) -> AsyncGenerator[ChannelT]:
        """Yield the shared channel, and replace it if the broker nacks a message.

        On RabbitMQ 3.10, a channel that first publishes to a queue during a leader
        election can nack every later message for it, even after the queue recovers.
        """
        async with self._opening:
            if self._channel is None or self._connection is not connection or self._channel.is_closed:
                self._channel = await self._open_channel(connection)
                self._connection = connection
            channel = self._channel
        self._in_flight[channel] += 1
        try:
            yield channel
        except PublishNacked:
            if self._channel is channel:
                self._channel = None
            raise
        finally:
            self._in_flight[channel] -= 1
            if not self._in_flight[channel]:
                del self._in_flight[channel]
                if self._channel is not channel:
                    await close_channel(channel)


class JobPublisher:
    """The connection of a `Producer`. It declares nothing, so a typo creates no queue."""

    def __init__(self, url: BrokerUrl, namespace: str) -> None:
        self._topology = Topology(namespace)
        self._publisher = ConfirmedPublisher(lambda connection: connection.aio_pika_channel())
        self._session = Session(
            role="produce", url=url, name=new_id()[-12:], work=self._idle, clock=SystemClock(), random=SystemRandom()
        )
        self._in_flight = 0
        self._is_idle = asyncio.Event()
        self._is_idle.set()

    @property
    def health(self) -> str | None:
        """A description of the current outage, or `None`."""
        return self._session.health

    async def open(self) -> None:
        """Start connecting, and wait for the first attempt.

        Raises:
            BrokerUnavailable: The broker rejected the connection.
        """
        self._session.start()
        await self._session.wait_for_first_attempt()

    async def close(self) -> None:
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(TIMEOUT_SECONDS):
                    await self._is_idle.wait()
        finally:
            await self._session.stop()

    async def _idle(self, _connection: Connection) -> None:
        self._session.ready()
        await asyncio.Event().wait()

    async def publish(self, queue: str, message: JobMessage) -> None:
        """Publish a job message, and wait until RabbitMQ has stored it.

        Raises:
            QueueNotDeclared: The queue does not exist.
            BrokerUnavailable: The message was not confirmed.
        """
        self._in_flight += 1
        self._is_idle.clear()
        try:
            await self._publish(self._topology.work_queue(queue), message)
        finally:
            self._in_flight -= 1
            if not self._in_flight:
                self._is_idle.set()

    async def _publish(self, queue: str, message: JobMessage) -> None:
        """Publish, and resend after a nack or a disconnect. The run ID makes that safe."""

        def send(user: str | None, channel: aio_pika.abc.AbstractChannel) -> Awaitable[object]:
            return channel.default_exchange.publish(build_message(message, user), queue, mandatory=True)

        loop = asyncio.get_running_loop()
        deadline = loop.time() + RECONNECT_TIMEOUT
        unconfirmed: BrokerUnavailable | None = None
        while loop.time() < deadline:
            connection = self._session.connection
            if connection is None or connection.is_lost:
                await asyncio.sleep(RECONNECT_POLL_INTERVAL)
                continue
            if await connection.is_blocked():
                raise _dispatch_error(BLOCKED_MESSAGE, may_be_published=unconfirmed is not None)
            try:
                await self._publisher.publish(
                    connection, queue, message.message_id, partial(send, connection.publisher)
                )
            except PublishRejected:
                raise
            except PublishNacked as error:  # A worker may be about to drain the queue's notifications.
                unconfirmed = error
                await asyncio.sleep(NACK_RETRY_DELAY)
            except BrokerUnavailable as error:
                unconfirmed = error
                if not connection.is_lost:
                    break
            else:
                return
        if unconfirmed is not None:
            raise _dispatch_error(str(unconfirmed), may_be_published=True)
        reason = "Cannot connect to RabbitMQ."
        if self.health is not None:
            reason += f" {self.health}"
        raise _dispatch_error(reason, may_be_published=False)


def build_message(message: JobMessage, user: str | None) -> aio_pika.Message:
    """Return a job message in the form in which `user` publishes it."""
    headers: Mapping[str, Any] = message.headers
    return aio_pika.Message(
        message.body,
        type=message.type,
        message_id=message.message_id,
        priority=message.priority,
        user_id=user,
        headers=dict(headers),
        content_type="application/json",
        delivery_mode=aio_pika.DeliveryMode.PERSISTENT,
    )


def _dispatch_error(reason: str, *, may_be_published: bool) -> BrokerUnavailable:
    advice = "Nothing was dispatched."
    if may_be_published:
        advice = "The job may have been published. Retry it with the same idempotency key or the same envelope."
    return BrokerUnavailable(f"{reason.strip().removesuffix('.')}. {advice}")
