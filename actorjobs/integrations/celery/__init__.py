"""Run Celery tasks as jobs while an application migrates from Celery."""

from actorjobs.integrations.celery._bridge import CeleryBridge, requeue_rejected
from actorjobs.integrations.celery._fields import CeleryJSON, ExtraArgs, ExtraKwargs
from actorjobs.integrations.celery._tasks.execute import call_task
from actorjobs.integrations.celery._tasks.forwarding import forward
from actorjobs.integrations.celery._tasks.results import CeleryObserver, call_errback

__all__ = [
    "CeleryBridge",
    "CeleryJSON",
    "CeleryObserver",
    "ExtraArgs",
    "ExtraKwargs",
    "call_errback",
    "call_task",
    "forward",
    "requeue_rejected",
]
