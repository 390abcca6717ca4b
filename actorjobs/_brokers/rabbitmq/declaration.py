"""Declares the topology, and compares it with what the broker has."""

from __future__ import annotations

import logging
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

from aiormq.abc import AbstractChannel
from aiormq.exceptions import (
    ChannelAccessRefused,
    ChannelLockedResource,
    ChannelNotFoundEntity,
    ChannelPreconditionFailed,
)

from actorjobs._brokers.rabbitmq.connection import Connection, call_driver, close_channel
from actorjobs._brokers.rabbitmq.topology import Binding, BrokerQueue, Exchange, Part, Topology
from actorjobs._support.text import one_line
from actorjobs.errors import BrokerUnavailable, TopologyMismatch

logger = logging.getLogger("actorjobs.broker")

OnMismatch: TypeAlias = Literal["use", "error"]

_REFUSALS = (ChannelPreconditionFailed, ChannelNotFoundEntity, ChannelAccessRefused, ChannelLockedResource)
_INEQUIVALENT = re.compile(
    r"inequivalent arg '(?P<argument>[^']+)'.*received (?:the value )?(?P<wanted>.*?)(?: of type '[^']+')? but current "
    r"is (?:the value )?(?P<found>.*?)(?: of type '[^']+')?$"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    """A part that is missing or has other arguments."""

    part: str
    kind: Literal["missing", "differs", "refused"]
    argument: str | None = None
    expected: str | None = None
    actual: str | None = None
    detail: str = ""

    def __str__(self) -> str:
        if self.kind == "missing":
            return f"{self.part} is missing"
        if self.argument is None:
            return f"{self.part}: {self.detail}"
        return f"{self.part}: {self.argument} is {self.actual} there and should be {self.expected}"


class Declarer:
    """Declares parts. Without `declare_missing`, for users without the right to configure, it only checks that they
    exist."""

    def __init__(self, topology: Topology, *, declare_missing: bool = True, on_mismatch: OnMismatch = "use") -> None:
        self.topology = topology
        self.declare_missing = declare_missing
        self._on_mismatch = on_mismatch
        self.differing: set[str] = set()
        """Parts that exist with other arguments and are used anyway."""

    async def ladder(self, link: Connection) -> None:
        """Declare the queues for delays. `TopologyMismatch`, `BrokerUnavailable`."""
        await self._declare(link, self.topology.ladder())

    async def queue(self, link: Connection, queue: str) -> None:
        """Declare a work queue. `TopologyMismatch`, `BrokerUnavailable`."""
        await self._declare(link, self.topology.queue(queue))

    async def _declare(self, link: Connection, parts: Sequence[Part]) -> None:
        """All parts on one channel. Each refusal ends the channel and needs a new one."""
        channel = await link.channel()
        try:
            for part in parts:
                if not self.declare_missing and isinstance(part, Binding):
                    continue  # only users who may configure can check a binding
                try:
                    await _declare(channel, part, passive=not self.declare_missing)
                except _REFUSALS as error:
                    self._refused(part, error)
                    channel = await link.channel()
        finally:
            await close_channel(channel)

    def _refused(self, part: Part, error: Exception) -> None:
        difference = _difference(part, error)
        if isinstance(error, ChannelLockedResource) or _is_only_down(error):
            raise BrokerUnavailable(f"{part}: {error}") from error
        if difference.kind != "differs" or self._on_mismatch == "error":
            advice = _advice(difference, part, declare_missing=self.declare_missing)
            raise TopologyMismatch(f"{difference}; {advice}") from None
        if difference.part not in self.differing:
            self.differing.add(difference.part)
            logger.warning("broker: %s; it is used as it is", difference)

    async def delete(self, link: Connection, queues: Sequence[str]) -> None:
        """Delete all parts, with the notifications in them."""
        channel = await link.channel()
        try:
            for parts in (self.topology.ladder(), *map(self.topology.queue, queues)):
                for part in parts:
                    if isinstance(part, Exchange):
                        await call_driver(channel.exchange_delete(part.name))
                    elif isinstance(part, BrokerQueue):
                        await call_driver(channel.queue_delete(part.name))
        finally:
            await close_channel(channel)

    async def verify(self, link: Connection, queues: Sequence[str]) -> list[Difference]:
        """The differences between the broker's topology and the expected one. Changes nothing."""
        return [difference async for difference in self._differences(link, queues)]

    async def _differences(self, link: Connection, queues: Sequence[str]) -> AsyncIterator[Difference]:
        for parts in (self.topology.ladder(), *map(self.topology.queue, queues)):
            for part in parts:
                if isinstance(part, Binding):
                    continue
                # A passive declare finds missing parts. Only a real one compares arguments, and it needs the right to
                # configure.
                for passive in (True, False) if self.declare_missing else (True,):
                    error = await _refusal(link, part, passive=passive)
                    if error is not None:
                        yield _difference(part, error)
                        break


async def exists(link: Connection, queue: str) -> bool:
    """Whether RabbitMQ has a queue with this name. `BrokerUnavailable`."""
    error = await _refusal(link, BrokerQueue(queue, {}), passive=True)
    return not isinstance(error, ChannelNotFoundEntity) or _is_only_down(error)


async def _refusal(link: Connection, part: Part, *, passive: bool) -> Exception | None:
    channel = await link.channel()
    try:
        await _declare(channel, part, passive=passive)
    except _REFUSALS as error:
        return error
    else:
        return None
    finally:
        await close_channel(channel)


def _is_only_down(error: Exception) -> bool:
    """Whether the queue exists on a node that is down. RabbitMQ answers "not found" in that case too."""
    return "home node" in str(error)


async def _declare(channel: AbstractChannel, part: Part, *, passive: bool) -> None:
    match part:
        case Exchange(name, kind, arguments):
            await call_driver(
                channel.exchange_declare(
                    name, exchange_type=kind, durable=True, passive=passive, arguments=dict(arguments)
                )
            )
        case BrokerQueue(name, arguments):
            await call_driver(channel.queue_declare(name, durable=True, passive=passive, arguments=dict(arguments)))
        case Binding(source, target, key, targets_queue):
            bind: Callable[..., Awaitable[Any]] = channel.queue_bind if targets_queue else channel.exchange_bind
            await call_driver(bind(target, source, key))


def _difference(part: Part, error: Exception) -> Difference:
    said = one_line(str(error))
    if isinstance(error, ChannelNotFoundEntity):
        return Difference(part=str(part), kind="missing", detail=said)
    if not isinstance(error, ChannelPreconditionFailed):
        return Difference(part=str(part), kind="refused", detail=said)
    found = _INEQUIVALENT.search(said)
    argument, wanted, other = (None, None, None) if found is None else found.group("argument", "wanted", "found")
    return Difference(
        part=str(part),
        kind="differs",
        argument=argument,
        expected=wanted and wanted.strip("'"),
        actual=other and other.strip("'"),
        detail=said,
    )


def _advice(difference: Difference, part: Part, *, declare_missing: bool) -> str:
    if difference.kind == "missing":
        return (
            "run `actorjobs topology apply` as a user with the right to configure, with the application (--app) or the "
            "queue's name (-Q)"
        )
    if difference.kind == "refused" and not declare_missing:
        return "RabbitMQ from 4.2.6 on shows a part only to users with some right to it: let this user write to it"
    if difference.kind == "refused":
        right = f"write {part.target} and read {part.source}" if isinstance(part, Binding) else f"configure {part.name}"
        return (
            f"this user lacks the right to {right}: grant it, or run `actorjobs topology apply` as an administrator "
            "and set ACTORJOBS_BROKER_DECLARE=false"
        )
    return "delete it and let it be made again, or set broker_on_mismatch=use"


def describe_part(part: Part) -> str:
    """The part in one line."""
    match part:
        case Exchange(name, kind, _):
            return f"exchange {name} ({kind})"
        case BrokerQueue(name, arguments):
            return f"queue {name} {dict(arguments)}"
        case Binding(source, target, key, targets_queue):
            return f"binding {source} -> {'queue' if targets_queue else 'exchange'} {target} [{key}]"
