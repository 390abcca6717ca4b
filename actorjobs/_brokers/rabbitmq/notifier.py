"""Deliver notifications through RabbitMQ. Workers still claim runs from the store."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from random import Random

from aio_pika.abc import AbstractConnection
from aiormq.exceptions import ChannelAccessRefused

from actorjobs._brokers.notifier import BrokerInfo, BrokerStats, Notifier
from actorjobs._brokers.rabbitmq.connection import ChannelRejected, Connection, Session, Work, connect_first
from actorjobs._brokers.rabbitmq.declaration import Declarer, OnMismatch, exists
from actorjobs._brokers.rabbitmq.notifications import Publisher, QueueConsumer
from actorjobs._brokers.rabbitmq.topology import Topology
from actorjobs._brokers.rabbitmq.url import BrokerUrl
from actorjobs._model.run import new_id
from actorjobs._store import Store
from actorjobs._support.clock import Clock
from actorjobs._tasks import run_concurrently
from actorjobs.errors import BrokerUnavailable, TopologyMismatch

logger = logging.getLogger("actorjobs.broker")

FLUSH_TIMEOUT = 5.0
RETRY_DELAY = 0.5
MISMATCH_RETRY_DELAY = 10.0
REDECLARE_INTERVAL = 30.0


class RabbitNotifier(Notifier):
    """A notifier that uses RabbitMQ and falls back to the store during an outage."""

    def __init__(
        self,
        *,
        url: BrokerUrl,
        namespace: str,
        store: Store,
        clock: Clock,
        random: Random,
        declare_missing: bool = True,
        on_mismatch: OnMismatch = "use",
    ) -> None:
        """Create a notifier without connecting.

        Pass `declare_missing=False` if the user lacks the `configure` permission.
        """
        super().__init__(store=store, clock=clock, random=random)
        self.url = url
        self.topology = Topology(namespace)
        self._declarer = Declarer(self.topology, declare_missing=declare_missing, on_mismatch=on_mismatch)
        self._publisher = Publisher(self._declarer)
        self._consumers: dict[str, QueueConsumer] = {}
        self._name = new_id()[-12:]
        self._publishing = self._create_session("publish", self._publish)
        self._consuming = self._create_session("consume", self._consume)

    def _create_session(self, role: str, work: Work) -> Session:
        return Session(role=role, url=self.url, name=self._name, work=work, clock=self._clock, random=self._random)

    @property
    def health(self) -> Mapping[str, str]:
        sessions = [self._publishing, *([self._consuming] if self._consumers else [])]
        errors = {f"broker {session.role}": message for session in sessions if (message := session.health) is not None}
        if self._publisher.last_error is not None:
            errors["broker publish"] = self._publisher.last_error
        errors |= {
            f"queue {consumer.queue}": consumer.last_error
            for consumer in self._consumers.values()
            if consumer.last_error is not None
        }
        return {**super().health, **errors}

    @property
    def connection(self) -> AbstractConnection | None:
        connection = self._publishing.connection
        return None if connection is None else connection.connection

    @property
    def stats(self) -> BrokerStats:
        consumers = self._consumers.values()
        return BrokerStats(
            is_connected=self._publishing.connection is not None,
            is_blocked=self._publisher.is_blocked,
            notifications={
                "published": self._publisher.published,
                "dropped": self._publisher.dropped,
                "received": sum(consumer.received for consumer in consumers),
                "foreign": sum(consumer.foreign for consumer in consumers),
            },
        )

    async def open(self) -> None:
        self._publishing.start()

    async def close(self) -> None:
        """Flush pending notifications for up to a few seconds, then disconnect."""
        with suppress(TimeoutError, BrokerUnavailable, TopologyMismatch):
            async with asyncio.timeout(FLUSH_TIMEOUT):
                if not self._publisher.is_idle.is_set():
                    await self._publishing.wait_for_first_attempt()
                if self._is_connected:
                    await self._publisher.is_idle.wait()
        await self._publishing.stop()

    async def listen(self, queues: Sequence[str]) -> None:
        await super().listen(queues)
        for queue in queues:
            if queue not in self._consumers:  # Keep the counters across restarts.
                name = self.topology.work_queue(queue)
                self._consumers[queue] = QueueConsumer(queue=queue, name=name, wake=self.wake, clock=self._clock)
        self._consuming.start()
        try:
            await self._consuming.wait_for_first_attempt()
        except BaseException:
            await self.stop_listening()
            raise

    async def stop_listening(self) -> None:
        await self._consuming.stop()
        await super().stop_listening()

    def notify(self, queue: str, count: int = 1, delay: float = 0.0) -> None:
        self._publisher.put(queue, count, delay)
        self._notify_via_store = not self._is_connected
        super().notify(queue, count, delay)

    async def wait(self, queue: str, slots: int, timeout: float | None) -> int:
        consumer = self._consumers.get(queue)
        waiting = super().wait(queue, slots, timeout)
        return await (waiting if consumer is None else consumer.during(waiting, slots))

    async def info(self, queues: Sequence[str]) -> BrokerInfo:
        async with connect_first(self.url, name=f"actorjobs:info:{self._name}") as connection:
            existing = [queue for queue in queues if await exists(connection, self.topology.work_queue(queue))]
            differences = await self._declarer.verify(connection, existing)
            return BrokerInfo(version=connection.version, differences=[str(difference) for difference in differences])

    @property
    def _is_connected(self) -> bool:
        return self._publishing.connection is not None and not self._publisher.is_blocked

    async def _publish(self, connection: Connection) -> None:
        await self._declarer.ladder(connection)
        self._publishing.ready()
        await self._publisher.work(connection)

    async def _consume(self, connection: Connection) -> None:
        """Consume each queue in its own task, until one task loses the connection."""
        await self._declarer.ladder(connection)
        for queue in self._consumers:
            await self._declarer.queue(connection, queue)
        logger.info("Connected to RabbitMQ %s at %s", connection.version, connection.host)
        self._consuming.ready()
        self.wake()  # Notifications may have been missed while disconnected.
        consumer_loops = (self._keep_consuming(connection, consumer) for consumer in self._consumers.values())
        await run_concurrently(self._maintain_delay_queues(connection), *consumer_loops)

    async def _maintain_delay_queues(self, connection: Connection) -> None:
        """Redeclare the delay queues periodically, in case they have been deleted."""
        while True:
            await self._clock.sleep(REDECLARE_INTERVAL)
            with suppress(TopologyMismatch):
                await self._declarer.ladder(connection)

    async def _keep_consuming(self, connection: Connection, consumer: QueueConsumer) -> None:
        """Consume one queue, retrying after errors without affecting other queues.

        In the meantime, the queue's runs are found by polling.
        """
        while True:
            try:
                await consumer.consume(connection)
            except ChannelAccessRefused as error:
                await self._back_off(consumer, error, MISMATCH_RETRY_DELAY)
            except ChannelRejected as error:  # The queue may have been deleted.
                await self._back_off(consumer, error, RETRY_DELAY)
                await self._redeclare(connection, consumer)

    async def _redeclare(self, connection: Connection, consumer: QueueConsumer) -> None:
        try:
            await self._declarer.ladder(connection)
            await self._declarer.queue(connection, consumer.queue)
        except TopologyMismatch as error:
            await self._back_off(consumer, error, MISMATCH_RETRY_DELAY)

    async def _back_off(self, consumer: QueueConsumer, error: Exception, seconds: float) -> None:
        message = f"Cannot consume notifications from RabbitMQ: {error}"
        if consumer.last_error != message:
            logger.warning("Queue %s: %s", consumer.queue, message)
        consumer.last_error = message
        await self._clock.sleep(self._random.uniform(seconds / 2, seconds))
