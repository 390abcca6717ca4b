"""The RabbitMQ broker, with a work queue per job queue and TTL queues for delays."""

from actorjobs._brokers.rabbitmq.confirms import JobPublisher
from actorjobs._brokers.rabbitmq.connection import connect_first
from actorjobs._brokers.rabbitmq.declaration import Declarer, Difference, describe_resource
from actorjobs._brokers.rabbitmq.topology import Topology
from actorjobs._brokers.rabbitmq.url import BrokerUrl, parse_broker_url

__all__ = [
    "BrokerUrl",
    "Declarer",
    "Difference",
    "JobPublisher",
    "Topology",
    "connect_first",
    "describe_resource",
    "parse_broker_url",
]
