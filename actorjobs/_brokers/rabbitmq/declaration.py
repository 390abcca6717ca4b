"""Declare the RabbitMQ topology, and compare it with the broker's actual state."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

from aiormq.abc import AbstractChannel
from aiormq.exceptions import (
    ChannelAccessRefused,
    ChannelInvalidStateError,
    ChannelLockedResource,
    ChannelNotFoundEntity,
    ChannelPreconditionFailed,
)

from actorjobs._brokers.depth import BrokerDepth
from actorjobs._brokers.rabbitmq.connection import (
    TIMEOUT_SECONDS,
    BrokerLimitReached,
    Connection,
    call_driver,
    close_channel,
)
from actorjobs._brokers.rabbitmq.replies import is_capacity_limit, is_node_down, parse_mismatch, parse_refused_exchange
from actorjobs._brokers.rabbitmq.topology import Binding, BrokerQueue, Exchange, Resource, Topology
from actorjobs._support.text import one_line
from actorjobs.errors import BrokerUnavailable, TopologyMismatch

logger = logging.getLogger("actorjobs.broker")

OnMismatch: TypeAlias = Literal["use", "error"]

_REJECTIONS = (ChannelPreconditionFailed, ChannelNotFoundEntity, ChannelAccessRefused, ChannelLockedResource)


@dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    """A resource that is missing, is inaccessible, or has different arguments."""

    resource: str
    kind: Literal["missing", "differs", "inaccessible"]
    argument: str | None = None
    expected: str | None = None
    actual: str | None = None
    detail: str = ""

    def __str__(self) -> str:
        if self.kind == "missing":
            return f"{self.resource} is missing"
        if self.argument is None:
            return f"{self.resource}: {self.detail}"
        return f"{self.resource}: expected {self.argument} to be {self.expected}, got {self.actual}"


class Declarer:
    """A helper that declares, verifies, and deletes the resources of a topology.

    With `declare_missing=False`, it only checks that they exist, which does not require
    the `configure` permission. Declaring raises `TopologyMismatch` for an unusable
    resource and `BrokerUnavailable` for a transient failure.
    """

    def __init__(self, topology: Topology, *, declare_missing: bool = True, on_mismatch: OnMismatch = "use") -> None:
        self.topology = topology
        self.declare_missing = declare_missing
        self._on_mismatch = on_mismatch
        self.differing: set[str] = set()
        """The resources that are in use even though their arguments differ."""
        self.has_shared = False
        """Whether the latest call of `shared` has succeeded."""

    async def shared(self, connection: Connection) -> None:
        """Declare the rejected-messages queue and the delay queues."""
        self.has_shared = False
        await self._declare(connection, self.topology.shared())
        self.has_shared = True

    async def queue(self, connection: Connection, *queues: str) -> None:
        """Declare work queues."""
        resources: list[Resource] = []
        for queue in queues:
            resources += self.topology.queue(queue)
        await self._declare(connection, resources)

    async def _declare(self, connection: Connection, resources: Sequence[Resource]) -> None:
        """Declare resources on one channel, reopening it whenever a rejection closes it."""
        if not self.declare_missing:  # AMQP has no passive way to check a binding.
            resources = [resource for resource in resources if not isinstance(resource, Binding)]
        if await _try_declare_all(connection, resources, passive=not self.declare_missing):
            return
        # Only separate requests reveal which resource was rejected.
        channel = await connection.channel()
        try:
            for resource in resources:
                try:
                    await call_driver(_declare(channel, resource, passive=not self.declare_missing))
                except _REJECTIONS as error:
                    self._handle_rejection(resource, error)
                    channel = await connection.channel()
        finally:
            await close_channel(channel)

    def _handle_rejection(self, resource: Resource, error: Exception) -> None:
        if is_capacity_limit(str(error)):
            raise BrokerLimitReached(one_line(str(error))) from error
        difference = _build_difference(resource, error)
        if isinstance(error, ChannelLockedResource) or is_node_down(str(error)):
            raise BrokerUnavailable(f"Cannot declare {resource}: {error}") from error
        if difference.kind != "differs" or self._on_mismatch == "error":
            advice = _suggest_fix(difference, resource, declare_missing=self.declare_missing)
            raise TopologyMismatch(f"RabbitMQ {difference}. {advice}") from None
        if difference.resource not in self.differing:
            self.differing.add(difference.resource)
            logger.warning("Using RabbitMQ resource despite a mismatch: %s", difference)

    async def delete(self, connection: Connection, queues: Sequence[str]) -> None:
        """Delete all resources, including the messages in the queues."""
        async with connection.temporary_channel() as channel:
            for resource in self.topology.resources(queues):
                if isinstance(resource, Exchange):
                    await call_driver(channel.exchange_delete(resource.name))
                elif isinstance(resource, BrokerQueue):
                    await call_driver(channel.queue_delete(resource.name))
        await delete_unused_queue(connection, self.topology.workers)

    async def verify(self, connection: Connection, queues: Sequence[str]) -> list[Difference]:
        """Return the differences from the expected topology, without changing anything."""
        differences: list[Difference] = []
        for resource in self.topology.resources(queues):
            if isinstance(resource, Binding):
                continue
            error = await _try_declare(connection, resource, passive=True)
            # Only an active declare compares arguments, and it requires the configure permission.
            if error is None and self.declare_missing:
                error = await _try_declare(connection, resource, passive=False)
            if error is not None:
                differences.append(_build_difference(resource, error))
        return differences


async def exists(connection: Connection, queue: str) -> bool:
    """Return `True` if the queue exists in RabbitMQ.

    Raises:
        BrokerUnavailable: The connection was lost.
    """
    error = await _try_declare(connection, BrokerQueue(queue, {}), passive=True)
    if isinstance(error, ChannelNotFoundEntity):
        return is_node_down(str(error))
    return True


async def delete_unused_queue(connection: Connection, name: str) -> bool:
    """Delete a classic queue unless it has a consumer, and return whether it is gone."""
    async with connection.temporary_channel() as channel:
        try:
            await call_driver(channel.queue_delete(name, if_unused=True))
        except ChannelPreconditionFailed:
            return False
    return True


async def fetch_depths(connection: Connection, names: Iterable[str]) -> dict[str, BrokerDepth]:
    """Return the depth of each RabbitMQ queue that exists and is accessible.

    Raises:
        BrokerUnavailable: The connection was lost or is blocked.
    """
    if await connection.is_blocked():  # Each request would time out and leak its channel.
        raise BrokerUnavailable("RabbitMQ has blocked the connection.")
    depths: dict[str, BrokerDepth] = {}
    channel = await connection.channel()
    try:
        for name in names:
            try:
                reply = await call_driver(channel.queue_declare(name, passive=True))
            except _REJECTIONS:
                channel = await connection.channel()
            else:
                depths[name] = BrokerDepth(messages=reply.message_count or 0, consumers=reply.consumer_count or 0)
    finally:
        await close_channel(channel)
    return depths


async def count_messages(connection: Connection, name: str) -> int:
    """Return the number of ready messages in a queue, or 0 if `fetch_depths` omits it."""
    depths = await fetch_depths(connection, [name])
    if name not in depths:
        return 0
    return depths[name].messages


async def _try_declare(connection: Connection, resource: Resource, *, passive: bool) -> Exception | None:
    async with connection.temporary_channel() as channel:
        try:
            await call_driver(_declare(channel, resource, passive=passive))
        except _REJECTIONS as error:
            return error
    return None


async def _try_declare_all(connection: Connection, resources: Sequence[Resource], *, passive: bool) -> bool:
    """Declare resources in one round trip, and return whether RabbitMQ has accepted all of them."""

    async def send(channel: AbstractChannel) -> bool:
        # A channel handles requests in order and closes on an error, so the last reply confirms them all.
        with suppress(ChannelInvalidStateError, *_REJECTIONS):
            for resource in resources:
                is_last = resource is resources[-1]
                await _declare(channel, resource, passive=passive, nowait=not is_last)
            return True
        return False

    async with connection.temporary_channel() as channel:
        # Each new quorum queue has to elect a leader.
        queue_count = sum(isinstance(resource, BrokerQueue) for resource in resources)
        return await call_driver(send(channel), timeout=TIMEOUT_SECONDS + queue_count)


def _declare(channel: AbstractChannel, resource: Resource, *, passive: bool, nowait: bool = False) -> Awaitable[Any]:
    options: dict[str, Any] = {"durable": True, "passive": passive, "nowait": nowait}
    match resource:
        case Exchange(name, kind, arguments):
            return channel.exchange_declare(name, exchange_type=kind, arguments=dict(arguments), **options)  # pyright: ignore[reportUnknownVariableType]
        case BrokerQueue(name, arguments):
            return channel.queue_declare(name, arguments=dict(arguments), **options)  # pyright: ignore[reportUnknownVariableType]
        case Binding(source, target, key, targets_queue):
            bind: Callable[..., Awaitable[Any]] = channel.queue_bind if targets_queue else channel.exchange_bind
            return bind(target, source, key, nowait=nowait)


def _build_difference(resource: Resource, error: Exception) -> Difference:
    message = one_line(str(error))
    if isinstance(error, ChannelNotFoundEntity) and not is_node_down(message):
        return Difference(resource=str(resource), kind="missing", detail=message)
    if not isinstance(error, ChannelPreconditionFailed):
        return Difference(resource=str(resource), kind="inaccessible", detail=message)
    mismatch = parse_mismatch(message)
    if mismatch is None:
        return Difference(resource=str(resource), kind="differs", detail=message)
    argument, expected, actual = mismatch
    return Difference(
        resource=str(resource), kind="differs", argument=argument, expected=expected, actual=actual, detail=message
    )


def _suggest_fix(difference: Difference, resource: Resource, *, declare_missing: bool) -> str:
    if difference.kind == "missing":
        return (
            "Run `actorjobs topology apply` as a user with the configure permission, passing the application (--app) "
            "or the queue name (-Q)."
        )
    if difference.kind == "inaccessible" and not declare_missing:
        return "Grant this user write access to it, or configure access on RabbitMQ 4.2.6 and 4.3.0."
    if difference.kind == "inaccessible":
        exchange = parse_refused_exchange(difference.detail)
        if isinstance(resource, BrokerQueue) and exchange is not None:
            return f"This user lacks permission to write {exchange}, the queue's dead-letter exchange. Grant it."
        if isinstance(resource, Binding):
            permission = f"write {resource.target} and read {resource.source}"
        else:
            permission = f"configure {resource.name}"
        return (
            f"This user lacks permission to {permission}. Grant it, or run `actorjobs topology apply` as an "
            "administrator and set ACTORJOBS_BROKER_DECLARE=false."
        )
    return "Drain and delete it so that it can be redeclared, or set broker_on_mismatch=use."


def describe_resource(resource: Resource) -> str:
    """Describe a resource on one line."""
    match resource:
        case Exchange(name, kind, _):
            return f"exchange {name} ({kind})"
        case BrokerQueue(name, arguments):
            return f"queue {name} {dict(arguments)}"
        case Binding(source, target, key, targets_queue):
            target_kind = "queue" if targets_queue else "exchange"
            return f"binding {source} -> {target_kind} {target} [{key}]"
