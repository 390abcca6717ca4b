"""Configure the actorjobs Django app."""

from collections.abc import Mapping
from typing import Any

import django
from django.apps import AppConfig
from django.db.models.signals import post_migrate

from actorjobs._jobs.declare.schedule import envelope_adapters
from actorjobs._jobs.dispatch.routing import Dispatcher, dispatch_by_default
from actorjobs._model.run import Envelope
from actorjobs._support.framework_hooks import around_calls, around_threads, first_imports, transaction_checks
from actorjobs.integrations.django._connections import ScopedConnections, fresh_connections, is_in_atomic_block
from actorjobs.integrations.django._schema import sync_schema


class ActorjobsConfig(AppConfig):
    """The app configuration, which enables dispatch throughout the process."""

    name = "actorjobs.integrations.django"
    label = "actorjobs"
    verbose_name = "Background jobs"

    def ready(self) -> None:
        """Install the hooks that connect actorjobs to Django.

        Jobs are not imported until the first dispatch, because they may need Django to
        be fully set up.
        """
        dispatch_by_default(_runtime)
        post_migrate.connect(sync_schema, sender=self)
        around_calls.append(ScopedConnections)
        around_threads.append(fresh_connections)
        transaction_checks.append(is_in_atomic_block)
        first_imports.append("actorjobs.integrations.django.main")


def _runtime() -> Dispatcher:
    """Import the runtime.

    Returns:
        The runtime that the settings refer to.

    Raises:
        InvalidOption: `settings.ACTORJOBS` is invalid.
    """
    from actorjobs.integrations.django.runtime import runtime

    return runtime


def _scheduled(task: Any, kwargs: Mapping[str, Any]) -> Envelope:
    from actorjobs.integrations.django.backend import build_scheduled_envelope

    return build_scheduled_envelope(task, kwargs)


if django.VERSION >= (6, 0):  # This cannot wait for `ready`, because models may import a module that defines schedules.
    from django.tasks import Task

    envelope_adapters[Task] = _scheduled
