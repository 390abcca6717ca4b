"""Cleanup for the namespaces that tests create on the shared RabbitMQ server."""

from __future__ import annotations

from collections.abc import Iterable

from actorjobs._brokers.rabbitmq import Topology, connect_first, parse_broker_url
from actorjobs._brokers.rabbitmq.connection import call_driver
from actorjobs._brokers.rabbitmq.topology import Binding, BrokerQueue

QUEUES = ("work", "b", "a.b")


async def forget(url: str, namespace: str, queues: Iterable[str] = QUEUES) -> None:
    """Delete the namespace's queues and exchanges."""
    topology = Topology(namespace)
    async with connect_first(parse_broker_url(url), name="test:forget") as connection:
        channel = await connection.channel()
        for resource in (*topology.shared(), *(resource for queue in queues for resource in topology.queue(queue))):
            if isinstance(resource, BrokerQueue):
                await call_driver(channel.queue_delete(resource.name))
            elif not isinstance(resource, Binding):
                await call_driver(channel.exchange_delete(resource.name))
