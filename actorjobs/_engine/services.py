"""The services that all components of an open runtime share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Protocol, TypeVar

from actorjobs._brokers.notifier import Notifier
from actorjobs._engine.events import Events
from actorjobs._jobs.dispatch.routing import Dispatcher
from actorjobs._jobs.middleware import Hooks
from actorjobs._jobs.policy import Guard
from actorjobs._jobs.registry import Registry
from actorjobs._store.store import Store
from actorjobs._support.clock import Clock
from actorjobs.telemetry._tracing.tracer import Tracer

ItemT = TypeVar("ItemT")
ResultT = TypeVar("ResultT")


class Lookup(Protocol):
    """A function that reads one item together with those of concurrent callers.

    `read` returns a result or an error for each item. It also identifies the group, so
    it must be a method of a long-lived object.
    """

    def __call__(
        self, read: Callable[[Sequence[ItemT]], Awaitable[Sequence[ResultT | Exception]]], item: ItemT
    ) -> Awaitable[ResultT]: ...


class PendingPauses:
    """The limit keys that this process is pausing. See `pauses`."""

    def __init__(self) -> None:
        self.keys: list[str] = []
        """One entry per request, because requests for a key can overlap."""
        self.releasers: list[Callable[[], Awaitable[None]]] = []
        """A function per pool that releases its prefetched runs with these keys."""


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Services:
    """The application's jobs and hooks, and the services that dispatch and run them."""

    registry: Registry
    hooks: Hooks
    guard: Guard
    clock: Clock
    random: Random
    store: Store
    look_up: Lookup
    """The way to read from the store, or to pause a limit, between a claim and its settlement."""
    notifier: Notifier
    events: Events
    tracer: Tracer
    dispatcher: Dispatcher
    """The runtime itself, for handlers that dispatch."""
    pauses: PendingPauses = field(default_factory=PendingPauses)
