"""Configure the actorjobs Django app."""

import logging
from collections.abc import Mapping
from importlib import import_module
from typing import Any

from django.apps import AppConfig
from django.conf import settings
from django.db import connections
from django.db.models.signals import post_migrate, pre_migrate

from actorjobs._jobs.declare.schedule import envelope_adapters
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.dispatch.routing import Dispatcher, dispatch_by_default
from actorjobs._model.run import Envelope
from actorjobs._support.framework_hooks import (
    around_calls,
    around_threads,
    before_fork,
    definition_adapters,
    first_imports,
    thread_bridges,
)
from actorjobs.integrations.django._connections import bridge, fresh_connections, scope_connections
from actorjobs.integrations.django._schema import sync_schema
from actorjobs.integrations.django._tasks.options import HAS_TASKS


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
        pre_migrate.connect(sync_schema, sender=self)  # A data migration may dispatch.
        post_migrate.connect(sync_schema, sender=self)
        around_calls.append(scope_connections)
        around_threads.append(fresh_connections)
        thread_bridges.append(bridge)
        first_imports.append("actorjobs.integrations.django.main")
        before_fork.append(_import_urlconf)


def _import_urlconf() -> None:
    """Import the URLconf and its views, as the first `reverse()` in each child would."""
    try:
        if isinstance(urlconf := getattr(settings, "ROOT_URLCONF", None), str):
            import_module(urlconf)
    except Exception:  # A worker may lack the dependencies of the views, and its jobs may not need them.
        logging.getLogger("actorjobs.worker").warning("Failed to import ROOT_URLCONF before forking", exc_info=True)
    connections.close_all()  # A query at import time would prevent the fork.


def _runtime() -> Dispatcher:
    """Import the runtime.

    Raises:
        InvalidOption: `settings.ACTORJOBS` is invalid.
    """
    from actorjobs.integrations.django.runtime import get_runtime

    return get_runtime()


def _scheduled(task: Any, kwargs: Mapping[str, Any]) -> Envelope:
    from actorjobs.integrations.django.backend import build_scheduled_envelope

    return build_scheduled_envelope(task, kwargs)


def _to_job(task: Any) -> Definition:
    from actorjobs.integrations.django._tasks.jobs import task_to_job

    return task_to_job(task)


if HAS_TASKS:  # This cannot wait for `ready`, because models may import a module that defines schedules.
    from actorjobs.integrations.django._tasks.api import Task

    envelope_adapters[Task] = _scheduled
    definition_adapters[Task] = _to_job
