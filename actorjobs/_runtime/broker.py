"""Makes the notifier that the settings name. The RabbitMQ driver is imported only when it is needed."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from types import ModuleType
from typing import TYPE_CHECKING

from actorjobs._brokers.notifier import Notifier
from actorjobs._jobs import check_queue_name
from actorjobs._store import Store
from actorjobs._support.clock import Clock
from actorjobs.config import EMBEDDED, Settings
from actorjobs.errors import InvalidOption
from actorjobs.telemetry import _conventions as conventions
from actorjobs.telemetry._conventions import Destination

if TYPE_CHECKING:
    from actorjobs._brokers.rabbitmq import Difference

MISSING_DRIVER = "RabbitMQ needs a driver: install actorjobs[rabbitmq]"
OTHER_BROKER = (
    "broker address: RabbitMQ is the only broker, as in amqp://user:password@host:5672/vhost; 'embedded' means none"
)


class OpenTopology:
    """The parts that RabbitMQ needs for some queues of a namespace. Shows them, declares them, or compares them with
    what exists. `InvalidOption` for settings without RabbitMQ's driver or with a wrong address."""

    def __init__(self, settings: Settings, queues: Sequence[str]) -> None:
        for queue in queues:
            check_queue_name(queue)
        self._rabbitmq = _driver(settings)
        self._address = self._rabbitmq.parse_broker_url(settings.broker_url)
        self.queues = list(queues)
        self._topology = self._rabbitmq.Topology(settings.namespace)
        self._may_declare = settings.broker_declare
        self.namespace = settings.namespace

    def parts(self) -> list[str]:
        """Each part in one line."""
        parts = [self._topology.ladder(), *map(self._topology.queue, self.queues)]
        return [self._rabbitmq.described(part) for some in parts for part in some]

    async def apply(self) -> None:
        """Declare what is missing. `TopologyMismatch` for a part that exists with other arguments,
        `BrokerUnavailable`."""
        async with self._rabbitmq.connected(self._address, name="actorjobs:topology") as link:
            declarer = self._rabbitmq.Declarer(self._topology, on_mismatch="error")
            await declarer.ladder(link)
            for queue in self.queues:
                await declarer.queue(link, queue)

    async def delete(self) -> None:
        """Delete them, with the notifications in them. `BrokerUnavailable`."""
        async with self._rabbitmq.connected(self._address, name="actorjobs:topology") as link:
            await self._rabbitmq.Declarer(self._topology).delete(link, self.queues)

    async def verify(self) -> list[Difference]:
        """What is missing or has other arguments. Changes nothing. `BrokerUnavailable`."""
        async with self._rabbitmq.connected(self._address, name="actorjobs:topology") as link:
            declarer = self._rabbitmq.Declarer(self._topology, declare_missing=self._may_declare)
            found: list[Difference] = await declarer.verify(link, self.queues)
            return found


def _driver(settings: Settings) -> ModuleType:
    """The package for RabbitMQ. `InvalidOption` if its driver is not installed, or not what the address needs."""
    try:
        from actorjobs._brokers import rabbitmq
    except ModuleNotFoundError as error:
        if error.name not in ("aio_pika", "aiormq", "pamqp"):
            raise
        raise InvalidOption(MISSING_DRIVER if settings.broker_url.startswith("amqp") else OTHER_BROKER) from None
    return rabbitmq


def get_destination(settings: Settings) -> Destination:
    """Where the runs of these settings go, as traces show it. For a cluster, the first host. `InvalidOption`."""
    if settings.broker_url == EMBEDDED:
        return Destination(system=conventions.EMBEDDED, name=str)
    rabbitmq = _driver(settings)
    host, port = rabbitmq.parse_broker_url(settings.broker_url).hosts[0]
    name = rabbitmq.Topology(settings.namespace).work_queue
    return Destination(system=conventions.RABBITMQ, name=name, host=host, port=port)


def open_notifier(settings: Settings, *, store: Store, clock: Clock, random: Random) -> Notifier:
    """The notifier for the broker in the settings, not yet connected. `InvalidOption`."""
    if settings.broker_url == EMBEDDED:
        return Notifier(store=store, clock=clock, random=random)
    rabbitmq = _driver(settings)
    notifier: Notifier = rabbitmq.RabbitNotifier(
        address=rabbitmq.parse_broker_url(settings.broker_url),
        namespace=settings.namespace,
        store=store,
        clock=clock,
        random=random,
        declare_missing=settings.broker_declare,
        on_mismatch=settings.broker_on_mismatch,
    )
    return notifier
