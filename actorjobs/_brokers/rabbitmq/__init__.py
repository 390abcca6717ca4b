"""RabbitMQ wakes workers: each queue has a queue there, and delays wait in a ladder of queues with a time to live."""

from actorjobs._brokers.rabbitmq.address import Address, parse_address
from actorjobs._brokers.rabbitmq.connection import connected
from actorjobs._brokers.rabbitmq.declaration import Declarer, Difference, described
from actorjobs._brokers.rabbitmq.notifier import RabbitNotifier
from actorjobs._brokers.rabbitmq.topology import Topology

__all__ = [
    "Address",
    "Declarer",
    "Difference",
    "RabbitNotifier",
    "Topology",
    "connected",
    "described",
    "parse_address",
]
