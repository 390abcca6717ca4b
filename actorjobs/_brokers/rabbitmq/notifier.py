"""Exchange notifications and jobs through RabbitMQ. Workers claim runs from the store.

The notifier has a connection for publishing. In a worker, it has a second connection for
consuming, because a memory or disk alarm blocks the connections that publish.

`notify` never waits for RabbitMQ. It only buffers notifications, and also sends them
through the store while the publisher is not ready. Workers keep polling and listening to
the store, so runs continue during an outage.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from random import Random

from aio_pika.abc import AbstractConnection
from aiormq.exceptions import ChannelAccessRefused

from actorjobs._brokers.depth import BrokerDepth
from actorjobs._brokers.notifier import (
    DELETION_ADVICE,
    DELETION_COMPONENT,
    BrokerInfo,
    BrokerStats,
    Notifier,
    RecordJob,
    policy_component,
)
from actorjobs._brokers.rabbitmq.cleanup import is_full, scan_rejected
from actorjobs._brokers.rabbitmq.connection import (
    BrokerLimitReached,
    ChannelRejected,
    Connection,
    Session,
    Work,
    connect_first,
)
from actorjobs._brokers.rabbitmq.consumer import QueueConsumer
from actorjobs._brokers.rabbitmq.declaration import Declarer, count_messages, exists, fetch_depths
from actorjobs._brokers.rabbitmq.depth import DepthReconciler
from actorjobs._brokers.rabbitmq.intake import Intake
from actorjobs._brokers.rabbitmq.membership import Membership
from actorjobs._brokers.rabbitmq.notifications import Publisher
from actorjobs._brokers.rabbitmq.policies import FULL, PolicyMonitor
from actorjobs._brokers.rabbitmq.topology import Topology
from actorjobs._brokers.rabbitmq.url import parse_broker_url
from actorjobs._model.claims import NextAttempt
from actorjobs._model.run import new_id
from actorjobs._store.sql.dialect import Identity
from actorjobs._store.store import Store
from actorjobs._support.clock import Clock
from actorjobs._tasks import run_concurrently
from actorjobs.config import Settings
from actorjobs.errors import BrokerUnavailable, TopologyMismatch

logger = logging.getLogger("actorjobs.broker")

FLUSH_TIMEOUT = 5.0
RELEASE_TIMEOUT = 2.0
DEPTH_TIMEOUT = 3.0
CONTENTION_SECONDS = 1.0
"""The time for which claims must find nothing before overdue runs count as unclaimable."""
CONTENTION_RETRY_DELAY = 0.05
RETRY_DELAY = 0.5
MISMATCH_RETRY_DELAY = 10.0
REDECLARE_INTERVAL = 30.0
DELETION_REPORT_SECONDS = 86_400.0
"""The time for which a deleted delay queue is reported. Redeclaring it removes the evidence."""

DELETED = "A delay queue was deleted from RabbitMQ within the last day."


class RabbitNotifier(Notifier):
    """A notifier that uses RabbitMQ and falls back to the store during an outage."""

    def __init__(self, settings: Settings, *, store: Store, clock: Clock, random: Random) -> None:
        """Create a notifier without connecting."""
        super().__init__(store=store, clock=clock, random=random)
        self.url = parse_broker_url(settings.broker_url)
        self.topology = Topology(settings.namespace)
        self._declarer = Declarer(
            self.topology, declare_missing=settings.broker_declare, on_mismatch=settings.broker_on_mismatch
        )
        self._publisher = Publisher(self._declarer)
        self._policies = PolicyMonitor(topology=self.topology, connection=lambda: self._usable_connection, clock=clock)
        self._reconciler = DepthReconciler(
            store=store, notifier=self, publisher=self._publisher, policies=self._policies, clock=clock
        )
        self._consumers: dict[str, QueueConsumer] = {}
        self._identity: Identity | None = None
        """The store's identity at startup. If it changed later, workers would refuse each other."""
        self._name = new_id()[-12:]
        self._deletion_seen_at = -math.inf
        self._publishing = self._create_session("publish", self._publish)
        self._consuming = self._create_session("consume", self._consume)
        self._intake = Intake(declarer=self._declarer, session=self._publishing, clock=clock)

    def _create_session(self, role: str, work: Work) -> Session:
        return Session(role=role, url=self.url, name=self._name, work=work, clock=self._clock, random=self._random)

    @property
    def health(self) -> Mapping[str, str]:
        sessions = [self._publishing]
        if self._consumers:
            sessions.append(self._consuming)
        errors: dict[str, str] = {}
        for session in sessions:
            outage = session.health
            if outage is not None:
                errors[f"broker {session.role}"] = outage
        if self._publisher.last_error is not None:
            errors["broker publish"] = self._publisher.last_error
        if self._intake.last_error is not None:
            errors["job messages"] = self._intake.last_error
        for consumer in self._consumers.values():
            if consumer.last_error is not None:
                errors[f"queue {consumer.queue}"] = consumer.last_error
        errors |= _key_by_component(self._policies.causes)
        if self._has_recent_deletion:
            errors[DELETION_COMPONENT] = DELETED
        return {**super().health, **errors}

    @property
    def _has_recent_deletion(self) -> bool:
        return self._clock.monotonic() - self._deletion_seen_at < DELETION_REPORT_SECONDS

    @property
    def local_errors(self) -> Mapping[str, str]:
        errors = dict(self.health)
        # A session's health includes the duration of the outage, which changes every second.
        for session in (self._publishing, self._consuming):
            component = f"broker {session.role}"
            if component in errors and session.last_error:
                errors[component] = session.last_error
        return errors

    @property
    def connection(self) -> AbstractConnection | None:
        connection = self._publishing.connection
        return None if connection is None else connection.connection

    @property
    def is_idle(self) -> bool:
        return self._intake.is_idle

    @property
    def stats(self) -> BrokerStats:
        consumers = self._consumers.values()
        return BrokerStats(
            is_connected=self._publishing.connection is not None,
            is_blocked=self._publisher.is_blocked,
            notifications={
                "published": self._publisher.published,
                "dropped": self._publisher.dropped,
                "received": sum(consumer.notifications for consumer in consumers),
            },
            external_jobs={"recorded": self._intake.recorded, "rejected": self._intake.rejected},
        )

    async def open(self) -> None:
        self._publishing.start()

    async def close(self) -> None:
        """Flush pending notifications for up to a few seconds, then disconnect."""
        with suppress(TimeoutError, BrokerUnavailable, TopologyMismatch):
            async with asyncio.timeout(FLUSH_TIMEOUT):
                if not self._publisher.is_idle.is_set():
                    await self._publishing.wait_for_first_attempt()
                if self._usable_connection is not None:
                    await self._publisher.is_idle.wait()
        await self._publishing.stop()

    async def listen(self, queues: Sequence[str], record: RecordJob | None = None) -> None:
        await super().listen(queues)
        self._intake.record = record
        self._identity = self._store.identity
        self._consumers = {
            queue: QueueConsumer(
                queue=queue,
                name=self.topology.work_queue(queue),
                load=self.listener.loads[queue],
                notifier=self,
                publisher=self._publisher,
                intake=self._intake,
                policies=self._policies,
                clock=self._clock,
            )
            for queue in queues
        }
        self._consuming.start()
        try:
            await self._consuming.wait_for_first_attempt()
        except BaseException:
            await self.stop_listening()
            raise

    async def stop_listening(self) -> None:
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(RELEASE_TIMEOUT):
                    for consumer in self._consumers.values():
                        await consumer.flush()
        finally:
            await self._consuming.stop()
            await super().stop_listening()

    def notify(self, queue: str, attempts: Sequence[NextAttempt], delay: float = 0.0) -> None:
        consumer = self._consumers.get(queue)
        is_restricted = self._policies.is_restricted(queue)
        if consumer is None or delay > 0:
            self._publisher.announce(attempts, delay, share=is_restricted)
        else:
            held = {attempt for attempt in attempts if consumer.reuse_job_message(attempt)}
            unannounced = [attempt for attempt in attempts if attempt not in held]
            # A fast pool would finish the runs before separate messages could show them.
            self._publisher.announce(unannounced, share=consumer.pace.is_fast or is_restricted)
            # During a deploy, only another worker may have the job.
            attempts = unannounced + [attempt for attempt in held if not self.listener.has_job(attempt.job)]
        super().notify(queue, attempts, delay)

    def _should_notify_via_store(self, queue: str) -> bool:
        return not self._publisher.is_ready(queue)

    def attempt_ended(self, queue: str) -> None:
        self._consumers[queue].attempt_ended()

    async def wait(self, queue: str, timeout: float | None, *, is_drained: bool) -> None:
        consumer = self._consumers[queue]
        if is_drained and consumer.pace.has_claimed_within(CONTENTION_SECONDS) and self.is_overdue(queue):
            # The claim probably lost its rows to other workers, so check again before
            # treating the held messages as surplus.
            is_drained = False
            if timeout is None or timeout > CONTENTION_RETRY_DELAY:
                timeout = CONTENTION_RETRY_DELAY
        consumer.pool_waiting(is_drained=is_drained)
        try:
            await super().wait(queue, timeout, is_drained=is_drained)
        finally:
            consumer.pool_woke()

    async def depths(self, queues: Iterable[str]) -> Mapping[str, BrokerDepth]:
        queues_by_name = {self.topology.work_queue(queue): queue for queue in queues}
        with suppress(TimeoutError, BrokerUnavailable, TopologyMismatch, ChannelRejected):
            async with asyncio.timeout(DEPTH_TIMEOUT):
                if not self._publishing.connections:  # The runtime has only just opened.
                    await self._publishing.wait_for_first_attempt()
                connection = self._usable_connection
                if queues_by_name and connection is not None:
                    depths = await fetch_depths(connection, queues_by_name)
                    return {queues_by_name[name]: depth for name, depth in depths.items()}
        return {}

    async def info(
        self, queues: Sequence[str], *, scan: bool = False, probe: Mapping[str, int] | None = None
    ) -> BrokerInfo:
        with suppress(BrokerUnavailable, TopologyMismatch):  # The result appears in `health`.
            await self._publishing.wait_for_first_attempt()
        async with connect_first(self.url, name=f"actorjobs:info:{self._name}") as connection:
            existing = [queue for queue in queues if await exists(connection, self.topology.work_queue(queue))]
            differences = await self._declarer.verify(connection, existing)
            rejected = await count_messages(connection, self.topology.rejected)
            is_blocked = await connection.has_alarm()
            causes: dict[str, str] = {}
            notifications = 0
            if scan and not is_blocked:
                with suppress(ChannelRejected):
                    notifications = await scan_rejected(connection, self.topology, causes.setdefault, remove=False)
                    unexplained = {queue: runs for queue, runs in (probe or {}).items() if queue not in causes}
                    causes |= dict.fromkeys(await self._find_full(connection, unexplained), FULL)
            return BrokerInfo(
                version=connection.version,
                differences=[str(difference) for difference in differences],
                rejected_queue=self.topology.rejected,
                rejected=max(rejected - notifications, 0),
                policies=_key_by_component(causes),
                is_blocked=is_blocked,
            )

    async def _find_full(self, connection: Connection, runs: Mapping[str, int]) -> list[str]:
        """Probe the queues that have messages but no consumers, given their numbers of runs."""
        full: list[str] = []
        for queue, depth in (await self.depths(runs)).items():
            # A probe may be impossible to remove, so skip a queue that already has a surplus.
            if depth.consumers or not 0 < depth.messages <= runs[queue]:
                continue
            # A probe that fills a shortfall can stay, which spares the jobs a scan.
            if await is_full(connection, self.topology, queue, offset=depth.messages == runs[queue]):
                full.append(queue)
        return full

    @property
    def _usable_connection(self) -> Connection | None:
        return None if self._publisher.is_blocked else self._publishing.connection

    async def _publish(self, connection: Connection) -> None:
        await self._declarer.shared(connection)
        self._publishing.ready()
        await self._publisher.work(connection)

    async def _consume(self, connection: Connection) -> None:
        """Consume each queue in its own task, until one task loses the connection."""
        await self._declare_consumed(connection)
        assert self._identity is not None, "The store opens before its worker starts."
        membership = Membership(connection, self.topology, store=self._identity, clock=self._clock)
        await membership.join()
        logger.info("Connected to RabbitMQ %s at %s", connection.version, connection.host)
        self._consuming.ready()
        self.wake()  # Notifications may have been missed while disconnected.
        consumer_loops = (self._keep_consuming(connection, consumer) for consumer in self._consumers.values())
        depth_loops = (self._reconciler.watch(consumer) for consumer in self._consumers.values())
        await run_concurrently(
            *consumer_loops,
            *depth_loops,
            self._reconciler.watch_unconsumed(self._consumers),
            self._maintain_shared_queues(connection),
            self._maintain_membership(membership),
        )

    async def _declare_consumed(self, connection: Connection) -> None:
        """Declare the queues, and report each unusable work queue on its own consumer.

        Raises:
            TopologyMismatch: A resource is unusable, and the worker is still starting.
        """
        tolerated = () if self._consuming.is_first_attempt else (TopologyMismatch,)
        with suppress(*tolerated):  # Consuming does not depend on the shared queues.
            await self._declarer.shared(connection)
        with suppress(BrokerLimitReached, *tolerated):
            await self._declarer.queue(connection, *self._consumers)
            return
        for consumer in self._consumers.values():
            try:
                await self._declarer.queue(connection, consumer.queue)
            except (BrokerLimitReached, TopologyMismatch) as error:
                self._report(consumer, error)

    async def _maintain_shared_queues(self, connection: Connection) -> None:
        """Redeclare the shared queues periodically, in case they have been deleted."""
        while True:
            await self._clock.sleep(REDECLARE_INTERVAL)
            with suppress(TopologyMismatch, BrokerLimitReached):
                await self._detect_deletion(connection)
                await self._declarer.shared(connection)

    async def _maintain_membership(self, membership: Membership) -> None:
        """Join again periodically, in case the queue was deleted or its node was down."""
        while True:
            await self._clock.sleep(REDECLARE_INTERVAL)
            await membership.join()

    async def _detect_deletion(self, connection: Connection) -> None:
        """Report a deleted delay queue, which has no consumers and so expires first."""
        if not self._declarer.has_shared or await exists(connection, self.topology.delay(0)):
            return
        if not self._has_recent_deletion:
            logger.warning("%s %s", DELETED, DELETION_ADVICE)
        self._deletion_seen_at = self._clock.monotonic()

    async def _keep_consuming(self, connection: Connection, consumer: QueueConsumer) -> None:
        """Consume one queue, retrying after errors without affecting other queues.

        In the meantime, the queue's runs are found by polling.
        """
        while True:
            if consumer.last_error is not None:  # The queue may have been deleted.
                is_declared = await self._redeclare(connection, consumer)
                if not is_declared:
                    continue  # Consuming would replace the reason with "not found".
            try:
                await consumer.consume(connection)
            except ChannelAccessRefused as error:
                await self._back_off(consumer, error, MISMATCH_RETRY_DELAY)
            except ChannelRejected as error:
                await self._back_off(consumer, error, RETRY_DELAY)
            except BrokerUnavailable as error:
                # Reconnecting clears the session's error, even if this queue is still unresponsive.
                if not connection.is_lost:
                    self._report(consumer, error)
                raise

    async def _redeclare(self, connection: Connection, consumer: QueueConsumer) -> bool:
        try:
            with suppress(TopologyMismatch):
                await self._declarer.shared(connection)
            await self._declarer.queue(connection, consumer.queue)
        except (TopologyMismatch, BrokerLimitReached) as error:
            await self._back_off(consumer, error, MISMATCH_RETRY_DELAY)
            return False
        return True

    async def _back_off(self, consumer: QueueConsumer, error: Exception, seconds: float) -> None:
        self._report(consumer, error)
        await self._clock.sleep(self._random.uniform(seconds / 2, seconds))

    def _report(self, consumer: QueueConsumer, error: Exception) -> None:
        message = f"Cannot consume from RabbitMQ: {error}"
        if consumer.last_error != message:
            logger.warning("Queue %s: %s", consumer.queue, message)
        consumer.last_error = message


def _key_by_component(causes: Mapping[str, str]) -> dict[str, str]:
    return {policy_component(queue): cause for queue, cause in causes.items()}
