"""Subscribe to a RabbitMQ queue on one channel.

The prefetch count of an AMQP consumer is fixed, so a subscription changes it by starting
a new AMQP consumer and canceling the previous one. Delivery tags belong to the channel,
and keep counting up from 1 across its consumers.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from aiormq.abc import AbstractChannel, DeliveredMessage

from actorjobs._brokers.rabbitmq.connection import call_driver

OnMessage = Callable[[DeliveredMessage], Coroutine[Any, Any, None]]


class Subscription:
    """A channel with its AMQP consumer and its delivery tags."""

    def __init__(self, channel: AbstractChannel) -> None:
        self.channel = channel
        self.is_abandoned = False
        """Whether the channel has become unusable and is about to be replaced."""
        self.consumer_tag: str | None = None
        self.prefetch = 0
        self.last_tag = 0
        self.canceled_tag = 0
        """The last delivery to a canceled consumer."""
        self._expected_deliveries = 0
        """The number of deliveries to expect from the backlog, as opposed to new runs."""

    async def start_consumer(self, queue: str, on_message: OnMessage, *, tag: str, prefetch: int) -> None:
        """Start an AMQP consumer, without canceling the previous one."""
        self.prefetch = prefetch
        self._expected_deliveries = prefetch
        await call_driver(self.channel.basic_qos(prefetch_count=prefetch))
        await call_driver(self.channel.basic_consume(queue, on_message, consumer_tag=tag))
        self.consumer_tag = tag

    async def cancel_consumer(self, tag: str) -> None:
        """Cancel an AMQP consumer. Its messages stay unacknowledged."""
        if tag == self.consumer_tag:  # It has no successor.
            self.consumer_tag = None
            self.prefetch = 0
            self._expected_deliveries = 0
        await call_driver(self.channel.basic_cancel(tag))
        self.canceled_tag = self.last_tag

    @property
    def is_expecting_backlog(self) -> bool:
        """Whether the next delivery probably had to wait for room in the prefetch window."""
        return self._expected_deliveries > 0

    def expect_backlog(self, acknowledged: int) -> None:
        """Expect a message from the backlog in place of each acknowledged message."""
        self._expected_deliveries = min(self._expected_deliveries + acknowledged, self.prefetch)

    def expect_no_backlog(self) -> None:
        self._expected_deliveries = 0

    def count_delivery(self) -> None:
        self.last_tag += 1
        if self._expected_deliveries:
            self._expected_deliveries -= 1
