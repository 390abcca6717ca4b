"""Publish and consume RabbitMQ notifications.

A notification contains only the number of new runs in a queue. It identifies no run, so
workers claim the runs from the store.
"""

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
MAX_DIGITS = 9

MAX_PENDING = 1000
"""The maximum number of unsent (queue, delay) pairs. Polling covers any excess."""
GATHER_SECONDS = 0.002
"""The pause between publishing rounds, during which notifications are coalesced."""
BLOCKED_SECONDS = 0.25
REJECTION_SECONDS = 10.0
"""The time for which a rejected publish is reported as an error.

The error must expire, because only another publish can show that it is resolved.
"""
BUSY_SECONDS = 0.2
"""The time after which a busy pool stops consuming, so other workers are notified."""


class Publisher:
    """A publisher that coalesces pending notifications with the same queue and delay.

    It does not use publisher confirms, because a lost notification delays a run only
    until the next poll.
    """

    def __init__(self, declarer: Declarer) -> None:
        self._declarer = declarer
        self._pending: dict[tuple[str, int], int] = {}
        self._has_pending = asyncio.Event()
        self.is_idle = asyncio.Event()
        """An event that is set while no notifications are pending."""
        self.is_idle.set()
        self.published = 0
        self.dropped = 0
        self.is_blocked = False
        """Whether a memory or disk alarm has blocked the connection."""
        self._rejection = ""
        self._rejected_at = -REJECTION_SECONDS

    @property
    def last_error(self) -> str | None:
        """The reason that publishing is currently failing, or `None`."""
        if self.is_blocked:
            return "RabbitMQ has blocked the connection because it is low on memory or disk space."
        return self._rejection if time.monotonic() - self._rejected_at < REJECTION_SECONDS else None

    def put(self, queue: str, count: int, delay: float) -> None:
        """Buffer a notification that `count` runs are due in `delay` seconds."""
        key = (queue, delay_to_units(delay))
        if key not in self._pending and len(self._pending) >= MAX_PENDING:
            self.dropped += 1
            return
        self._pending[key] = self._pending.get(key, 0) + count
        self._has_pending.set()
        self.is_idle.clear()

    async def work(self, connection: Connection) -> None:
        """Publish notifications until an error occurs.

        Raises:
            BrokerUnavailable: The connection was lost, or the channel was closed.
            ChannelRejected: The broker rejected a request.
            TopologyMismatch: A work queue cannot be declared or used.
        """
        channel = await connection.channel()
        declared: set[str] = set()
        closed = on_close(channel, self._has_pending.set)
        while not closed.done():
            await self._has_pending.wait()
            while self._pending and not closed.done():
                if self.is_blocked or await connection.is_blocked():
                    await self._wait_until_unblocked(connection)
                oldest = next(iter(self._pending))
                queue, units = oldest
                count = self._pending.pop(oldest)
                if queue not in declared:
                    await self._declarer.queue(connection, queue)
                    declared.add(queue)
                await self._publish(channel, queue, units, count)
            self._has_pending.clear()
            if not self._pending:
                self.is_idle.set()
            await asyncio.sleep(GATHER_SECONDS)
        # RabbitMQ rejects a message by closing the channel.
        self._rejection = f"RabbitMQ rejected a notification: {describe_close(closed)}"
        self._rejected_at = time.monotonic()
        raise BrokerUnavailable(self._rejection)

    async def _wait_until_unblocked(self, connection: Connection) -> None:
        while await connection.is_blocked():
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
    """A consumer of one queue's notifications, active while its pool is waiting for work.

    The prefetch count equals the pool's size. A notification is acknowledged once the
    pool is ready to claim. If the pool stays busy for `BUSY_SECONDS`, unacknowledged
    notifications are requeued.
    """

    def __init__(self, *, queue: str, name: str, wake: Callable[[str], None], clock: Clock) -> None:
        """Create a consumer of the RabbitMQ queue `name` that calls `wake(queue)`."""
        self.queue = queue
        self.name = name
        self.last_error: str | None = None
        """The reason that consuming is currently failing, or `None`."""
        self.received = 0
        self.foreign = 0
        self._wake = wake
        self._clock = clock
        self._slots = 1
        self._announced = 0
        self._is_waiting = asyncio.Event()
        self._is_busy = asyncio.Event()
        self._timer: Timer | None = None
        self._channel: AbstractChannel | None = None

    async def during(self, wait: Awaitable[object], slots: int) -> int:
        """Consume while awaiting `wait`, and return the number of runs announced.

        `slots` is the total number of slots in the pool.
        """
        if slots != self._slots:
            self._slots = slots
            self._is_busy.set()  # Restart the consumer with the new prefetch count.
        if self._timer is not None:
            self._timer.cancel()
        self._is_waiting.set()
        try:
            await wait
        finally:
            self._is_waiting.clear()
            self._timer = self._clock.call_later(BUSY_SECONDS, self._is_busy.set)
        announced = self._announced
        self._announced = 0
        return announced

    async def consume(self, connection: Connection) -> None:
        """Consume until the pool is busy or the broker cancels the consumer.

        Raises:
            ChannelRejected: The broker rejected a request.
            BrokerUnavailable: The connection was lost.
        """
        await self._is_waiting.wait()
        self._is_busy.clear()
        channel = self._channel = await connection.channel()
        closed = on_close(channel, self._is_busy.set)
        try:
            await call_driver(channel.basic_qos(prefetch_count=self._slots))
            with suppress_instrumentation():
                await call_driver(channel.basic_consume(self.name, lambda message: self._on_message(channel, message)))
            self.last_error = None
            await self._is_busy.wait()
        finally:
            closed.cancel()
            self._channel = None
            await close_channel(channel)  # This requeues unacknowledged messages.

    async def _on_message(self, channel: AbstractChannel, message: DeliveredMessage) -> None:
        await self._is_waiting.wait()
        if self._channel is not channel:
            return  # Acknowledging on a closed channel would close the connection.
        count = parse_run_count(message)
        if count is None:
            self.foreign += 1
            logger.warning("Discarded a message that is not an actorjobs notification: queue=%s", self.name)
        else:
            self.received += 1
            self._announced += count
            self._wake(self.queue)
        try:
            await call_driver(channel.basic_ack(message.delivery_tag or 0))
        except (BrokerUnavailable, ChannelRejected):
            self._is_busy.set()  # Reopen the channel, or this message would keep using a prefetch slot.


def parse_run_count(message: DeliveredMessage) -> int | None:
    """Return the run count of a notification, or `None` for any other message."""
    if (
        message.header.properties.message_type != MESSAGE_TYPE
        or not message.body.isdigit()
        or len(message.body) > MAX_DIGITS
    ):
        return None
    return int(message.body)
