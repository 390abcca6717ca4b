"""Keep the workers of two stores from consuming one namespace.

Each store would record some of the published jobs, and deduplicate only those.

Every worker consumes the namespace's `workers` queue, which carries no messages. The
queue's dead-letter exchange names the store, and RabbitMQ refuses to redeclare a queue
with another value. A worker of another store deletes the queue if it has no consumer. It
is a classic queue, because RabbitMQ cannot delete a quorum queue on that condition.

Two stores may start concurrently. A worker declares the queue, consumes it, and then
declares it again. Until the consumer exists, the queue can be deleted and replaced by that
of another store, so only the second declaration counts. From then on, the consumer keeps
the queue in place. If the second declaration fails, RabbitMQ closes its channel, so the
worker does not keep another store's queue in use.

RabbitMQ takes a moment to notice that a process has died. A worker therefore tries for
about a second before it concludes that the other store's workers are alive.

Do not bind anything here. On RabbitMQ 4.3.6, a binding that races with the deletion of an
auto-delete exchange corrupts the virtual host, and that of an exclusive queue makes
exported definitions impossible to import.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from hashlib import sha256

from aiormq.abc import AbstractChannel, DeliveredMessage
from aiormq.exceptions import ChannelNotFoundEntity, ChannelPreconditionFailed
from pamqp.common import FieldTable

from actorjobs._brokers.rabbitmq.connection import (
    BrokerTimeout,
    ChannelRejected,
    Connection,
    call_driver,
    close_channel,
)
from actorjobs._brokers.rabbitmq.declaration import delete_unused_queue
from actorjobs._brokers.rabbitmq.replies import is_mismatch
from actorjobs._brokers.rabbitmq.topology import Topology
from actorjobs._store.sql.dialect import Identity
from actorjobs._support.clock import Clock
from actorjobs._support.text import one_line
from actorjobs.errors import BrokerUnavailable, InvalidOption, TopologyMismatch

logger = logging.getLogger("actorjobs.broker")

MAX_TRIES = 6
RETRY_DELAY = 0.2
STORE_ARGUMENT = "x-dead-letter-exchange"


class NamespaceInUse(TopologyMismatch, InvalidOption):
    """A worker of another store is consuming the namespace.

    Like a port that is in use, this is a usage error, so a supervisor exits instead of
    restarting its processes forever.
    """


class BrokerQueueDeleted(BrokerUnavailable):
    """The queue was deleted during a try, by this worker or by another."""


class Membership:
    """A connection's place among the workers of a namespace."""

    def __init__(self, connection: Connection, topology: Topology, *, store: Identity, clock: Clock) -> None:
        self._connection = connection
        self._topology = topology
        self._clock = clock
        # A copy of a store has the same ID, but often another database name.
        self._store_name = topology.store(sha256(f"{store.id}:{store.database}".encode()).hexdigest()[:16])
        self._channel: AbstractChannel | None = None
        self._has_warned = False

    async def join(self) -> None:
        """Join the namespace's workers, or restore the membership if it has been lost.

        If the check is impossible, as without a permission or while the queue's node is
        down, this only logs a warning, because the worker can still consume its queues.

        Raises:
            NamespaceInUse: A worker of another store is consuming the namespace.
            BrokerUnavailable: The connection was lost, or every try was interrupted.
        """
        try:
            await self._join_with_retries()
        except (ChannelRejected, BrokerTimeout) as error:
            if not self._has_warned:
                logger.warning(
                    "Workers of another store could consume this namespace undetected, because this worker cannot "
                    "declare and consume the queue %s: %s",
                    self._topology.workers,
                    one_line(str(error)),
                )
            self._has_warned = True
        else:
            self._has_warned = False

    async def _join_with_retries(self) -> None:
        for _ in range(MAX_TRIES - 1):
            with suppress(NamespaceInUse, BrokerQueueDeleted, ChannelNotFoundEntity):
                await self._try_to_join()
                return
            await self._clock.sleep(RETRY_DELAY)
        await self._try_to_join()

    async def _try_to_join(self) -> None:
        """Replace the previous consumer, without leaving the queue unused in between."""
        channel = await self._connection.channel()
        unused: AbstractChannel | None = channel
        try:
            await self._declare(channel)
            await self._consume(channel)
            await self._declare(channel)
            unused = self._channel
            self._channel = channel
        finally:
            if unused is not None:
                await close_channel(unused)

    async def _consume(self, channel: AbstractChannel) -> None:
        try:
            await call_driver(channel.basic_consume(self._topology.workers, _discard, no_ack=True))
        except ChannelNotFoundEntity as error:
            raise BrokerQueueDeleted(one_line(str(error))) from error

    async def _declare(self, channel: AbstractChannel) -> None:
        """Declare the queue for this store. If it exists for another, try to delete it, and raise."""
        queue = self._topology.workers
        arguments: FieldTable = {"x-queue-type": "classic", STORE_ARGUMENT: self._store_name}
        try:
            await call_driver(channel.queue_declare(queue, durable=True, arguments=arguments))
        except ChannelPreconditionFailed as error:
            if not is_mismatch(str(error), STORE_ARGUMENT):
                raise
            if await delete_unused_queue(self._connection, queue):
                raise BrokerQueueDeleted(
                    f"Another store declared the queue {queue} while this worker joined it."
                ) from None
            raise NamespaceInUse(
                f"A worker of another store is consuming the namespace {self._topology.namespace!r} in RabbitMQ, so "
                "each store would get only some of the published jobs. Use another namespace (ACTORJOBS_NAMESPACE) or "
                "virtual host, use the same store (ACTORJOBS_STORE_URL), or stop the other workers. "
                "`rabbitmqctl list_consumers` shows their hosts and process IDs."
            ) from None


async def _discard(_message: DeliveredMessage) -> None:
    pass
