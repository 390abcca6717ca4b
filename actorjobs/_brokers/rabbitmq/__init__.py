"""RabbitMQ wakes workers: each queue has a queue there, and delays wait in a ladder of queues with a time to live."""

from actorjobs._brokers.rabbitmq.connection import connect_first
from actorjobs._brokers.rabbitmq.declaration import Declarer, Difference, describe_part
from actorjobs._brokers.rabbitmq.notifier import RabbitNotifier
from actorjobs._brokers.rabbitmq.topology import Topology
from actorjobs._brokers.rabbitmq.url import BrokerUrl, parse_broker_url

__all__ = [
    "BrokerUrl",
    "Declarer",
    "Difference",
    "RabbitNotifier",
    "Topology",
    "connect_first",
    "describe_part",
    "parse_broker_url",
]
