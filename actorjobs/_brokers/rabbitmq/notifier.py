"""RabbitMQ tells workers that a queue has work. The store hands out the runs."""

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

LAST_CHANCE_SECONDS = 5.0
AGAIN_SECONDS = 0.5
MISMATCH_SECONDS = 10.0
DELAYS_SECONDS = 30.0


class RabbitNotifier(Notifier):
    """Notifies through RabbitMQ, and through the store while RabbitMQ is away. See `Notifier`."""

    def __init__(
        self,
        *,
        address: BrokerUrl,
        namespace: str,
        store: Store,
        clock: Clock,
        random: Random,
        declare_missing: bool = True,
        on_mismatch: OnMismatch = "use",
    ) -> None:
        """Set `declare_missing` to False for a user without the right to configure."""
        super().__init__(store=store, clock=clock, random=random)
        self.address = address
        self.topology = Topology(namespace)
        self._declarer = Declarer(self.topology, declare_missing=declare_missing, on_mismatch=on_mismatch)
        self._publisher = Publisher(self._declarer)
        self._consumers: dict[str, QueueConsumer] = {}
        self._name = new_id()[-12:]
        self._publishing = self._session("publish", self._publish)
        self._consuming = self._session("consume", self._consume)

    def _session(self, role: str, work: Work) -> Session:
        return Session(
            role=role, address=self.address, name=self._name, work=work, clock=self._clock, random=self._random
        )

    @property
    def health(self) -> Mapping[str, str]:
        sessions = [self._publishing, *([self._consuming] if self._consumers else [])]
        found = {f"broker {one.role}": problem for one in sessions if (problem := one.health) is not None}
        if self._publisher.last_error is not None:
            found["broker publish"] = self._publisher.last_error
        found |= {
            f"queue {one.queue}": one.last_error for one in self._consumers.values() if one.last_error is not None
        }
        return {**super().health, **found}

    @property
    def connection(self) -> AbstractConnection | None:
        link = self._publishing.connection
        return None if link is None else link.connection

    @property
    def stats(self) -> BrokerStats:
        consumers = self._consumers.values()
        return BrokerStats(
            is_connected=self._publishing.connection is not None,
            is_blocked=self._publisher.is_blocked,
            notifications={
                "published": self._publisher.published,
                "dropped": self._publisher.dropped,
                "received": sum(one.received for one in consumers),
                "foreign": sum(one.foreign for one in consumers),
            },
        )

    async def open(self) -> None:
        self._publishing.start()

    async def close(self) -> None:
        """Publish what is pending, for a few seconds at most, and disconnect."""
        with suppress(TimeoutError, BrokerUnavailable, TopologyMismatch):
            async with asyncio.timeout(LAST_CHANCE_SECONDS):
                if not self._publisher.is_idle.is_set():
                    await self._publishing.wait_for_first_attempt()
                if self._is_connected:
                    await self._publisher.is_idle.wait()
        await self._publishing.stop()

    async def listen(self, queues: Sequence[str]) -> None:
        await super().listen(queues)
        for queue in queues:
            if queue not in self._consumers:  # keep counting after a restart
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
        self._tells_store = not self._is_connected
        super().notify(queue, count, delay)

    async def wait(self, queue: str, slots: int, timeout: float | None) -> int:
        consumer, waiting = self._consumers.get(queue), super().wait(queue, slots, timeout)
        return await (waiting if consumer is None else consumer.during(waiting, slots))

    async def facts(self, queues: Sequence[str]) -> BrokerInfo:
        async with connect_first(self.address, name=f"actorjobs:facts:{self._name}") as link:
            known = [queue for queue in queues if await exists(link, self.topology.work_queue(queue))]
            differences = await self._declarer.verify(link, known)
            return BrokerInfo(version=link.version, differences=[str(one) for one in differences])

    @property
    def _is_connected(self) -> bool:
        return self._publishing.connection is not None and not self._publisher.is_blocked

    async def _publish(self, link: Connection) -> None:
        await self._declarer.ladder(link)
        self._publishing.ready()
        await self._publisher.work(link)

    async def _consume(self, link: Connection) -> None:
        """One task for each queue. The first one that loses the connection ends the others."""
        await self._declarer.ladder(link)
        for queue in self._consumers:
            await self._declarer.queue(link, queue)
        logger.info("broker: connected to RabbitMQ %s at %s", link.version, link.host)
        self._consuming.ready()
        self.wake()  # notifications may have come while this process did not listen
        keepers = (self._keep_consuming(link, one) for one in self._consumers.values())
        await run_concurrently(self._keep_delays(link), *keepers)

    async def _keep_delays(self, link: Connection) -> None:
        """Declare the queues for delays again and again, because somebody may delete them."""
        while True:
            await self._clock.sleep(DELAYS_SECONDS)
            with suppress(TopologyMismatch):
                await self._declarer.ladder(link)

    async def _keep_consuming(self, link: Connection, consumer: QueueConsumer) -> None:
        """A problem with one queue does not stop the others. Its runs are found by polling."""
        while True:
            try:
                await consumer.consume(link)
            except ChannelAccessRefused as error:
                await self._rest(consumer, error, MISMATCH_SECONDS)
            except ChannelRejected as error:  # the queue may have been deleted
                await self._rest(consumer, error, AGAIN_SECONDS)
                await self._declare_again(link, consumer)

    async def _declare_again(self, link: Connection, consumer: QueueConsumer) -> None:
        try:
            await self._declarer.ladder(link)
            await self._declarer.queue(link, consumer.queue)
        except TopologyMismatch as error:
            await self._rest(consumer, error, MISMATCH_SECONDS)

    async def _rest(self, consumer: QueueConsumer, error: Exception, seconds: float) -> None:
        problem = f"RabbitMQ does not deliver its notifications: {error}"
        if consumer.last_error != problem:
            logger.warning("queue %s: %s", consumer.queue, problem)
        consumer.last_error = problem
        await self._clock.sleep(self._random.uniform(seconds / 2, seconds))
