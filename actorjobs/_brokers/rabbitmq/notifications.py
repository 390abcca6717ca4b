"""Publishes and consumes notifications. There is one kind of message: a queue has so many new runs. It names no run;
workers ask the store."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable

from aiormq.abc import AbstractChannel, DeliveredMessage
from pamqp.commands import Basic

from actorjobs._brokers.rabbitmq.connection import (
    ChannelRejected,
    Connection,
    call_driver,
    close_channel,
    describe_close,
    on_close,
)
from actorjobs._brokers.rabbitmq.declaration import Declarer
from actorjobs._brokers.rabbitmq.topology import delay_to_units
from actorjobs._support.clock import Clock, Timer
from actorjobs.errors import BrokerUnavailable
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

logger = logging.getLogger("actorjobs.broker")

MESSAGE_TYPE = "actorjobs.notification"
MOST_DIGITS = 9

MOST_PENDING = 1000
"""How many pairs of queue and delay may wait for a connection. Workers find the others by polling."""
GATHER_SECONDS = 0.002
"""The pause after each round, in which notifications add up."""
BLOCKED_SECONDS = 0.25
REFUSED_SECONDS = 10.0
"""How long a refusal is shown. Only another notification can tell whether it still holds."""
BUSY_SECONDS = 0.2
"""After so long without waiting for work, a pool gets no more notifications. Other workers get them."""


class Publisher:
    """Publishes notifications. While one is being sent, the next ones for the same queue are added up. Nothing is
    confirmed, because a lost notification delays a run by only one poll."""

    def __init__(self, declarer: Declarer) -> None:
        self._declarer = declarer
        self._pending: dict[tuple[str, int], int] = {}
        self._has_news = asyncio.Event()
        self.is_idle = asyncio.Event()
        """Set while nothing waits to be sent."""
        self.is_idle.set()
        self.published = self.dropped = 0
        self.is_blocked = False
        """RabbitMQ accepts nothing from this connection, because it has no memory or disk left."""
        self._refusal = ""
        self._refused_at = -REFUSED_SECONDS

    @property
    def last_error(self) -> str | None:
        """Why notifications cannot be published at present."""
        if self.is_blocked:
            return "RabbitMQ takes nothing: it has no memory or disk left (connection blocked)"
        return self._refusal if time.monotonic() - self._refused_at < REFUSED_SECONDS else None

    def put(self, queue: str, count: int, delay: float) -> None:
        """Publish soon that so many runs are due in so many seconds."""
        key = (queue, delay_to_units(delay))
        if key not in self._pending and len(self._pending) >= MOST_PENDING:
            self.dropped += 1
            return
        self._pending[key] = self._pending.get(key, 0) + count
        self._has_news.set()
        self.is_idle.clear()

    async def work(self, link: Connection) -> None:
        """Publish until the connection is lost. `BrokerUnavailable`, `ChannelRejected`, `TopologyMismatch`."""
        channel, declared = await link.channel(), set[str]()
        ended = on_close(channel, self._has_news.set)
        while not ended.done():
            await self._has_news.wait()
            while self._pending and not ended.done():
                if self.is_blocked or await link.is_blocked():
                    await self._unblocked(link)
                queue, units = oldest = next(iter(self._pending))
                count = self._pending.pop(oldest)
                if queue not in declared:
                    await self._declarer.queue(link, queue)
                    declared.add(queue)
                await self._publish(channel, queue, units, count)
            self._has_news.clear()
            if not self._pending:
                self.is_idle.set()
            await asyncio.sleep(GATHER_SECONDS)
        # RabbitMQ refuses a message by closing the channel
        self._refusal, self._refused_at = f"RabbitMQ refused a notification: {describe_close(ended)}", time.monotonic()
        raise BrokerUnavailable(self._refusal)

    async def _unblocked(self, link: Connection) -> None:
        while await link.is_blocked():
            self.is_blocked = True
            await asyncio.sleep(BLOCKED_SECONDS)
        self.is_blocked = False

    async def _publish(self, channel: AbstractChannel, queue: str, units: int, count: int) -> None:
        exchange, key = self._declarer.topology.route(queue, units)
        properties = Basic.Properties(message_type=MESSAGE_TYPE, content_type="text/plain")
        with suppress_instrumentation():
            await call_driver(
                channel.basic_publish(b"%d" % count, exchange=exchange, routing_key=key, properties=properties)
            )
        self.published += 1


class QueueConsumer:
    """Consumes the notifications of one queue while its pool has free slots and nothing to do.

    The prefetch is the number of the pool's slots. A notification is acknowledged when the pool can act on it. If
    the pool is busy for `BUSY_SECONDS`, the notifications return to the queue."""

    def __init__(self, *, queue: str, name: str, wake: Callable[[str], None], clock: Clock) -> None:
        """`name` is the queue's name in RabbitMQ. `wake(queue)` wakes its pool."""
        self.queue = queue
        self.name = name
        self.last_error: str | None = None
        """Why no notifications arrive at present."""
        self.received = self.foreign = 0
        self._wake = wake
        self._clock = clock
        self._slots = 1
        self._named = 0
        self._is_waiting = asyncio.Event()
        self._is_busy = asyncio.Event()
        self._timer: Timer | None = None
        self._channel: AbstractChannel | None = None

    async def during(self, wait: Awaitable[object], slots: int) -> int:
        """Consume while the pool waits for work. Returns how many runs it was notified of. `slots` is the number of all
        its slots."""
        if slots != self._slots:
            self._slots = slots
            self._is_busy.set()  # consume again with the new prefetch
        if self._timer is not None:
            self._timer.cancel()
        self._is_waiting.set()
        try:
            await wait
        finally:
            self._is_waiting.clear()
            self._timer = self._clock.call_later(BUSY_SECONDS, self._is_busy.set)
        named, self._named = self._named, 0
        return named

    async def consume(self, link: Connection) -> None:
        """Consume until the pool is busy or the broker ends it. `ChannelRejected`, `BrokerUnavailable`."""
        await self._is_waiting.wait()
        self._is_busy.clear()
        channel = self._channel = await link.channel()
        ended = on_close(channel, self._is_busy.set)
        try:
            await call_driver(channel.basic_qos(prefetch_count=self._slots))
            with suppress_instrumentation():
                await call_driver(channel.basic_consume(self.name, lambda message: self._received(channel, message)))
            self.last_error = None
            await self._is_busy.wait()
        finally:
            ended.cancel()
            self._channel = None
            await close_channel(channel)  # messages that were not acknowledged return to the queue

    async def _received(self, channel: AbstractChannel, message: DeliveredMessage) -> None:
        await self._is_waiting.wait()
        if self._channel is not channel:
            return  # acknowledging on a closed channel would end the connection
        count = runs_named_by(message)
        if count is None:
            self.foreign += 1
            logger.warning("queue %s: a message that is not ours was acknowledged and ignored", self.name)
        else:
            self.received += 1
            self._named += count
            self._wake(self.queue)
        try:
            await call_driver(channel.basic_ack(message.delivery_tag or 0))
        except (BrokerUnavailable, ChannelRejected):
            self._is_busy.set()  # a new channel, because this message would use up the prefetch


def runs_named_by(message: DeliveredMessage) -> int | None:
    """The number of runs in a notification. None for any other message."""
    if (
        message.header.properties.message_type != MESSAGE_TYPE
        or not message.body.isdigit()
        or len(message.body) > MOST_DIGITS
    ):
        return None
    return int(message.body)
