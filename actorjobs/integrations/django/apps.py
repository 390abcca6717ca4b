"""What Django loads when it starts."""

from collections.abc import Mapping
from typing import Any

import django
from django.apps import AppConfig
from django.db.models.signals import post_migrate

from actorjobs._engine.framework_hooks import around_calls, around_threads, first_imports
from actorjobs._jobs.declare.schedule import foreign_envelopes
from actorjobs._jobs.dispatch.routing import Dispatcher, dispatch_by_default
from actorjobs._model.run import Envelope
from actorjobs.integrations.django._connections import ScopedConnections, fresh_connections
from actorjobs.integrations.django._schema import follow


class ActorjobsConfig(AppConfig):
    """Lets jobs be dispatched everywhere in this process."""

    name = "actorjobs.integrations.django"
    label = "actorjobs"
    verbose_name = "Background jobs"

    def ready(self) -> None:
        """The jobs of all applications are imported with the first dispatch: they may need Django."""
        dispatch_by_default(_runtime)
        post_migrate.connect(follow, sender=self)
        around_calls.append(ScopedConnections)
        around_threads.append(fresh_connections)
        first_imports.append("actorjobs.integrations.django.main")


def _runtime() -> Dispatcher:
    """`InvalidOption` for wrong settings."""
    from actorjobs.integrations.django.runtime import runtime

    return runtime


def _scheduled(task: Any, kwargs: Mapping[str, Any]) -> Envelope:
    from actorjobs.integrations.django.backend import scheduled

    return scheduled(task, kwargs)


if django.VERSION >= (6, 0):  # not in `ready`: models may import a module with schedules
    from django.tasks import Task

    foreign_envelopes[Task] = _scheduled
