"""The services that all components of an open runtime share."""

from __future__ import annotations

from dataclasses import dataclass
from random import Random

from actorjobs._brokers.notifier import Notifier
from actorjobs._engine.events import Events
from actorjobs._jobs.dispatch.routing import Dispatcher
from actorjobs._jobs.middleware import Hooks
from actorjobs._jobs.policy import Guard
from actorjobs._jobs.registry import Registry
from actorjobs._store.store import Store
from actorjobs._support.clock import Clock
from actorjobs.telemetry._tracing.tracer import Tracer


@dataclass(frozen=True, slots=True, kw_only=True, eq=False)
class Services:
    """The application's jobs and hooks, and the services that dispatch and run them."""

    registry: Registry
    hooks: Hooks
    guard: Guard
    clock: Clock
    random: Random
    store: Store
    notifier: Notifier
    events: Events
    tracer: Tracer
    dispatcher: Dispatcher
    """The runtime itself, for handlers that dispatch."""
