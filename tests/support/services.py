"""Shared runtime services for tests of a single component."""

from __future__ import annotations

from random import Random

from actorjobs._brokers.notifier import InProcessNotifier, Notifier
from actorjobs._engine.events import Events
from actorjobs._engine.group_commit import GroupedLookup
from actorjobs._engine.services import Services
from actorjobs._jobs.middleware import Hooks
from actorjobs._jobs.policy import Guard
from actorjobs._jobs.registry import Registry
from actorjobs._store.store import Store
from actorjobs._support.clock import Clock, SystemClock
from actorjobs.telemetry._tracing.tracer import open_carrier
from actorjobs.testing import RecordingDispatcher


def core_on(store: Store, clock: Clock | None = None) -> Services:
    """Build services with no jobs, hooks, policy or spans, and a recording dispatcher."""
    clock = clock or SystemClock()
    random = Random(0)
    notifier_type = InProcessNotifier if clock.is_virtual else Notifier
    notifier = notifier_type(store=store, clock=clock, random=random)
    return Services(
        registry=Registry({}),
        hooks=Hooks(),
        guard=Guard(None),
        clock=clock,
        random=random,
        store=store,
        look_up=GroupedLookup(store),
        notifier=notifier,
        events=Events(clock=clock, notifier=notifier),
        tracer=open_carrier(),
        dispatcher=RecordingDispatcher(),
    )
