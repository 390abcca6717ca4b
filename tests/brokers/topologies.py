"""Topologies of tests: each has a namespace of its own on the one server, and leaves nothing there."""

from __future__ import annotations

from collections.abc import Iterable

from actorjobs._brokers.rabbitmq import Topology, connect_first, parse_broker_url
from actorjobs._brokers.rabbitmq.connection import call_driver
from actorjobs._brokers.rabbitmq.topology import Binding, BrokerQueue

QUEUES = ("work", "b", "a.b")


async def forget(url: str, namespace: str, queues: Iterable[str] = QUEUES) -> None:
    """Delete whatever that namespace has on the server."""
    topology = Topology(namespace)
    async with connect_first(parse_broker_url(url), name="test:forget") as link:
        channel = await link.channel()
        for part in (*topology.ladder(), *(part for queue in queues for part in topology.queue(queue))):
            if isinstance(part, BrokerQueue):
                await call_driver(channel.queue_delete(part.name))
            elif not isinstance(part, Binding):
                await call_driver(channel.exchange_delete(part.name))
