"""Keep the workers of two stores from consuming one namespace.

Each store would record some of the published jobs, and deduplicate only those.

Every worker binds an exclusive queue to the namespace's auto-delete `workers` exchange.
No message passes through either. The exchange's `alternate-exchange` argument names the
store, and RabbitMQ refuses to redeclare an exchange with another value. The queue belongs
to the connection that consumes, so the exchange disappears with the last worker, even
after a crash. Unlike a classic queue, an exchange also survives the loss of any one node.

Two stores may start concurrently. A worker declares the exchange, binds its queue, and then
declares the exchange again. Until the binding exists, the exchange can be deleted and
replaced by that of another store, so only the second declaration counts. From then on,
the binding keeps the exchange in place. A worker that finds itself bound to another
store's exchange deletes its queue, so that it does not keep that exchange alive.

A worker may die between its first declaration and its binding. RabbitMQ never deletes an
exchange that has had no binding, so a worker of another store deletes it if it is unused.
If the first worker was only slow, its binding or its second declaration fails, and it
starts over.

The last worker of a store may stop while the next one starts. The exchange then vanishes
before the binding, and the new worker starts over. Workers of one store declare the same
argument, so no order of events makes them refuse each other.

RabbitMQ takes a moment to notice that a process has died. A worker therefore tries for
about a second before it concludes that the other store's workers are alive.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from enum import Enum, auto
from hashlib import sha256

from aiormq.exceptions import ChannelAccessRefused, ChannelNotFoundEntity, ChannelPreconditionFailed

from actorjobs._brokers.rabbitmq.connection import BrokerLimitReached, Connection, call_driver
from actorjobs._brokers.rabbitmq.declaration import delete_unused_exchange
from actorjobs._brokers.rabbitmq.replies import is_capacity_limit
from actorjobs._brokers.rabbitmq.topology import Topology
from actorjobs._model.run import new_id
from actorjobs._store.sql.dialect import Identity
from actorjobs._support.clock import Clock
from actorjobs._support.text import one_line
from actorjobs.errors import BrokerUnavailable, InvalidOption, TopologyMismatch

logger = logging.getLogger("actorjobs.broker")

MAX_TRIES = 6
RETRY_DELAY = 0.2


class NamespaceInUse(TopologyMismatch, InvalidOption):
    """A worker of another store is consuming the namespace.

    Like a port that is in use, this is a usage error, so a supervisor exits instead of
    restarting its processes forever.
    """


class _Outcome(Enum):
    JOINED = auto()
    TAKEN = auto()
    """Another store's exchange has a binding."""
    INTERRUPTED = auto()
    """The exchange was deleted or replaced during the try."""


class Membership:
    """A connection's place among the workers of a namespace."""

    def __init__(self, connection: Connection, topology: Topology, *, store: Identity, clock: Clock) -> None:
        self._connection = connection
        self._topology = topology
        self._clock = clock
        # A copy of a store has the same ID, but often another database name.
        self._store_name = topology.store(sha256(f"{store.id}:{store.database}".encode()).hexdigest()[:16])
        # The name is new, because RabbitMQ may not have noticed the loss of the previous connection.
        self._queue = topology.worker_queue(new_id())
        self._has_warned = False

    async def join(self) -> None:
        """Join the namespace's workers, or restore the membership if it has been deleted.

        A missing permission or a capacity limit only causes a warning, because neither
        keeps a worker from consuming the queues that exist.

        Raises:
            NamespaceInUse: A worker of another store is consuming the namespace.
            BrokerUnavailable: The connection was lost, or every try was interrupted.
        """
        try:
            outcome = await self._join_with_retries()
        except (ChannelAccessRefused, BrokerLimitReached) as error:
            self._warn(error)
            return
        if outcome is _Outcome.TAKEN:
            raise NamespaceInUse(
                f"A worker of another store is consuming the namespace {self._topology.namespace!r} in RabbitMQ, so "
                "each store would get only some of the published jobs. Use another namespace (ACTORJOBS_NAMESPACE) or "
                "virtual host, use the same store (ACTORJOBS_STORE_URL), or stop the other workers. "
                "`rabbitmqctl list_consumers` shows their hosts and process IDs."
            )
        if outcome is _Outcome.INTERRUPTED:
            raise BrokerUnavailable(f"The exchange {self._topology.workers} was deleted while this worker joined it.")

    async def _join_with_retries(self) -> _Outcome:
        for _ in range(MAX_TRIES - 1):
            if await self._try_to_join() is _Outcome.JOINED:
                return _Outcome.JOINED
            await self._clock.sleep(RETRY_DELAY)
        return await self._try_to_join()

    async def _try_to_join(self) -> _Outcome:
        if not await self._declare_exchange():
            is_deleted = await delete_unused_exchange(self._connection, self._topology.workers)
            return _Outcome.INTERRUPTED if is_deleted else _Outcome.TAKEN
        with suppress(ChannelNotFoundEntity):
            await self._bind_queue()
            if await self._declare_exchange():
                return _Outcome.JOINED
        async with self._connection.temporary_channel() as channel:
            await call_driver(channel.queue_delete(self._queue))
        return _Outcome.INTERRUPTED

    async def _declare_exchange(self) -> bool:
        """Declare the exchange for this store. Return `False` if it exists for another."""
        async with self._connection.temporary_channel() as channel:
            declaring = channel.exchange_declare(
                self._topology.workers,
                exchange_type="fanout",
                durable=True,
                auto_delete=True,
                arguments={"alternate-exchange": self._store_name},
            )
            try:
                await call_driver(declaring)
            except ChannelPreconditionFailed as error:
                _check_capacity(error)
                return False
        return True

    async def _bind_queue(self) -> None:
        async with self._connection.temporary_channel() as channel:
            # The virtual host's default type may be one that cannot be exclusive.
            declaring = channel.queue_declare(self._queue, exclusive=True, arguments={"x-queue-type": "classic"})
            try:
                await call_driver(declaring)
            except ChannelPreconditionFailed as error:
                _check_capacity(error)
                raise
            await call_driver(channel.queue_bind(self._queue, self._topology.workers))

    def _warn(self, error: Exception) -> None:
        if not self._has_warned:
            logger.warning(
                "Workers of another store could consume this namespace undetected. Allow this user to configure and "
                "read %s*, and leave room for one queue per worker. RabbitMQ replied: %s",
                self._topology.workers,
                one_line(str(error)),
            )
        self._has_warned = True


def _check_capacity(error: ChannelPreconditionFailed) -> None:
    if is_capacity_limit(str(error)):
        raise BrokerLimitReached(one_line(str(error))) from error
