"""The collaborators that the parts of the admin API share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from actorjobs._admin.audit import AuditWriter
from actorjobs._engine.dispatch import DispatchPipeline
from actorjobs._engine.results import Results
from actorjobs._engine.services import Services
from actorjobs._jobs.dispatch.batch import BatchDispatcher
from actorjobs._store.durable.inbox import Delivery, Message
from actorjobs._worker.dependencies import DependencyResolver

RunSync = Callable[[Callable[[], Awaitable[Any]]], Any]
"""A function that calls an async function from synchronous code."""


@dataclass(frozen=True, slots=True)
class AdminContext:
    """The components that a session or a framework's client provides to the admin API."""

    services: Services
    audit: AuditWriter
    results: Results
    resolver: DependencyResolver
    pipeline: DispatchPipeline
    dispatcher: BatchDispatcher
    send: Callable[[Message], Awaitable[Delivery]]
    run_sync: RunSync
