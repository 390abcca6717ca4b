"""Create the configured notifier or publisher.

A runtime without a broker does not need aio-pika, and a producer does not need the
store, so both are imported on demand.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import TYPE_CHECKING

from actorjobs._jobs.options.spec import check_queue_name
from actorjobs._support.clock import Clock
from actorjobs._support.text import plural
from actorjobs.config import EMBEDDED, Settings
from actorjobs.errors import InvalidOption
from actorjobs.telemetry import _conventions as conventions
from actorjobs.telemetry._conventions import Destination

if TYPE_CHECKING:
    from actorjobs._brokers.notifier import Notifier
    from actorjobs._brokers.rabbitmq import Difference, JobPublisher
    from actorjobs._store.store import Store


class OpenTopology:
    """The RabbitMQ exchanges, queues, and bindings for a set of job queues.

    The constructor raises `InvalidOption` if the broker URL or a queue name is invalid.
    Methods that connect raise `BrokerUnavailable` if RabbitMQ is unreachable.
    """

    def __init__(self, settings: Settings, queues: Sequence[str]) -> None:
        from actorjobs._brokers import rabbitmq

        for queue in queues:
            check_queue_name(queue)
        self._rabbitmq = rabbitmq
        self._url = self._rabbitmq.parse_broker_url(settings.broker_url)
        self.queues = list(queues)
        self._topology = self._rabbitmq.Topology(settings.namespace)
        self._declare_missing = settings.broker_declare
        self.namespace = settings.namespace

    def describe(self) -> list[str]:
        """Return a one-line description of each resource."""
        return [self._rabbitmq.describe_resource(resource) for resource in self._topology.resources(self.queues)]

    def describe_transient(self) -> list[str]:
        """Describe the resources that only workers declare, and that another store replaces."""
        return [f"queue {self._topology.workers} (classic, declared by workers)"]

    async def apply(self) -> None:
        """Declare the missing resources.

        Raises:
            TopologyMismatch: A resource exists with different arguments.
        """
        async with self._rabbitmq.connect_first(self._url, name="actorjobs:topology") as connection:
            declarer = self._rabbitmq.Declarer(self._topology, on_mismatch="error")
            await declarer.shared(connection)
            await declarer.queue(connection, *self.queues)

    async def delete(self, *, protect_rejected: bool = False) -> None:
        """Delete the resources, including the messages in the queues.

        Raises:
            InvalidOption: `protect_rejected` is set, and there are rejected messages.
        """
        rejected = self._topology.rejected
        async with self._rabbitmq.connect_first(self._url, name="actorjobs:topology") as connection:
            if protect_rejected and (count := await self._rabbitmq.count_messages(connection, rejected)):
                raise InvalidOption(
                    f"Nothing was deleted, because {rejected} holds {plural(count, 'rejected message')} and is shared "
                    "by all queues. Republish or purge its messages first, or omit -Q to delete them too. To delete "
                    f"only one queue, run `rabbitmqctl delete_queue {self._topology.work_queue(self.queues[0])}`."
                )
            await self._rabbitmq.Declarer(self._topology).delete(connection, self.queues)

    async def verify(self) -> list[Difference]:
        """Return the resources that are missing or differ, without changing anything."""
        async with self._rabbitmq.connect_first(self._url, name="actorjobs:topology") as connection:
            declarer = self._rabbitmq.Declarer(self._topology, declare_missing=self._declare_missing)
            differences: list[Difference] = await declarer.verify(connection, self.queues)
            return differences


def get_destination(settings: Settings) -> Destination:
    """Return the messaging destination for telemetry, using a cluster's first host.

    Raises:
        InvalidOption: The broker URL is invalid.
    """
    if settings.broker_url == EMBEDDED:
        return Destination(system=conventions.EMBEDDED, name=str)
    from actorjobs._brokers import rabbitmq

    host, port = rabbitmq.parse_broker_url(settings.broker_url).hosts[0]
    name = rabbitmq.Topology(settings.namespace).work_queue
    return Destination(system=conventions.RABBITMQ, name=name, host=host, port=port)


def open_notifier(settings: Settings, *, store: Store, clock: Clock, random: Random) -> Notifier:
    """Create the notifier for the configured broker, without connecting.

    Raises:
        InvalidOption: The broker URL is invalid.
    """
    if settings.broker_url == EMBEDDED:
        from actorjobs._brokers.notifier import InProcessNotifier, Notifier

        notifier_type = InProcessNotifier if clock.is_virtual else Notifier
        return notifier_type(store=store, clock=clock, random=random)
    from actorjobs._brokers.rabbitmq.notifier import RabbitNotifier

    return RabbitNotifier(settings, store=store, clock=clock, random=random)


def new_job_publisher(settings: Settings) -> JobPublisher:
    """Create a producer's publisher, without connecting.

    Raises:
        InvalidOption: The broker URL is missing or invalid.
    """
    if settings.broker_url == EMBEDDED:
        raise InvalidOption("A Producer requires RabbitMQ. Pass an amqp:// URL, or set ACTORJOBS_BROKER_URL.")
    from actorjobs._brokers import rabbitmq

    return rabbitmq.JobPublisher(rabbitmq.parse_broker_url(settings.broker_url), settings.namespace)
