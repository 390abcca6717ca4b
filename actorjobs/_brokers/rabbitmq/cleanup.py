"""Remove notifications from RabbitMQ queues that no worker consumes.

RabbitMQ dead-letters whatever a policy drops from a work queue, so notifications can
end up among the rejected messages. AMQP cannot browse a queue. A scan therefore takes
each message, and returns those that it must keep.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any

from aiormq.abc import AbstractChannel, DeliveredMessage
from aiormq.exceptions import ChannelAccessRefused, ChannelNotFoundEntity
from pamqp.commands import Basic

from actorjobs._brokers.rabbitmq.connection import Connection, UnreadableProperties, call_driver, close_channel
from actorjobs._brokers.rabbitmq.intake import MAX_PROPERTIES_SIZE
from actorjobs._brokers.rabbitmq.notifications import parse_notification
from actorjobs._brokers.rabbitmq.topology import Topology
from actorjobs.errors import BrokerUnavailable
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation

MAX_SCANNED = 5000
"""The number of messages per scan, which bounds its duration."""
MAX_SCANNED_BYTES = 32 * 1024 * 1024

EXPIRING = "A message-ttl policy expires this queue's notifications in RabbitMQ."
OVERFLOWING = "A max-length or max-length-bytes policy drops this queue's notifications from RabbitMQ."


async def scan_rejected(
    connection: Connection, topology: Topology, on_policy: Callable[[str, str], object], *, remove: bool
) -> int:
    """Count the notifications in the rejected-messages queue, if the user may read it.

    `on_policy(queue, cause)` is called for each notification that a policy dropped.
    """
    found = 0
    redelivered: list[DeliveredMessage] = []
    async with _scan(connection, topology.rejected) as messages:
        async for message in messages:
            if parse_notification("", message) is not None:
                found += 1
                if cause := _find_cause(message, topology):
                    on_policy(*cause)
                if remove:
                    await _acknowledge(message)
            elif message.redelivered and _is_copyable(message.header.properties):
                redelivered.append(message)
        with suppress(BrokerUnavailable):  # Without a confirm, the originals stay.
            for message in redelivered:  # A copy made during the scan would be taken again.
                await _renew(message, topology.rejected)
    return found


async def remove_notifications(connection: Connection, name: str) -> int:
    """Remove a work queue's notifications, and return how many were removed.

    The first notification stays, so that an autoscaler can still start a worker.
    """
    found = 0
    async with _scan(connection, name) as messages:
        async for message in messages:
            if parse_notification("", message) is not None:
                found += 1
                if found > 1:
                    await _acknowledge(message)
    return max(found - 1, 0)


@asynccontextmanager
async def _scan(connection: Connection, name: str) -> AsyncGenerator[AsyncGenerator[DeliveredMessage]]:
    """Provide a queue's messages, then requeue any that are unacknowledged."""
    channel = await connection.channel(confirms=True)
    try:
        with suppress(ChannelAccessRefused, ChannelNotFoundEntity):
            async with aclosing(_take_messages(channel, name)) as messages:
                yield messages
    finally:
        await close_channel(channel)


async def _take_messages(channel: AbstractChannel, name: str) -> AsyncGenerator[DeliveredMessage]:
    size = 0
    for _ in range(MAX_SCANNED):
        message = await call_driver(channel.basic_get(name))
        if isinstance(message.delivery, Basic.GetEmpty):
            return
        yield message
        size += len(message.body)
        if size > MAX_SCANNED_BYTES:
            return


async def _acknowledge(message: DeliveredMessage) -> None:
    assert message.delivery_tag is not None
    await call_driver(message.channel.basic_ack(message.delivery_tag))


async def _renew(message: DeliveredMessage, name: str) -> None:
    """Replace a message with a copy, so that scans cannot exhaust a `delivery-limit`."""
    properties = message.header.properties
    with suppress_instrumentation():
        await call_driver(
            message.channel.basic_publish(message.body, routing_key=name, properties=properties, mandatory=True)
        )
    await _acknowledge(message)


def _is_copyable(properties: Basic.Properties) -> bool:
    """Return `True` if a message can be published again with the same properties."""
    if isinstance(properties, UnreadableProperties) or properties.user_id or "CC" in (properties.headers or {}):
        return False
    try:
        return len(properties.marshal()) <= MAX_PROPERTIES_SIZE
    except Exception:  # The driver decodes some values that it cannot encode.
        return False


def _find_cause(message: DeliveredMessage, topology: Topology) -> tuple[str, str] | None:
    """Return the queue that dropped a notification, and a description of its policy."""
    prefix = topology.work_queue("")
    headers: Any = message.header.properties.headers
    match headers:  # The latest entry comes first. Any others are from the delay queues.
        case {"x-death": [{"queue": str(name), "reason": "expired" | "maxlen" as reason}, *_]}:
            cause = EXPIRING if reason == "expired" else OVERFLOWING
            return (name.removeprefix(prefix), cause) if name.startswith(prefix) else None
        case _:
            return None
