"""Run Celery tasks as jobs while an application migrates from Celery."""

from celery import Celery

from actorjobs.integrations.celery._app_loader import find_application
from actorjobs.integrations.celery._bridge import CeleryBridge, requeue_rejected
from actorjobs.integrations.celery._canary import CanaryBridge
from actorjobs.integrations.celery._fields import ExtraArgs, ExtraKwargs, ModelFields
from actorjobs.integrations.celery._migration import Migration, migrate
from actorjobs.integrations.celery._names import job_name
from actorjobs.integrations.celery._tasks.errbacks import call_errback
from actorjobs.integrations.celery._tasks.execute import call_task
from actorjobs.integrations.celery._tasks.forwarding import forward
from actorjobs.integrations.celery._tasks.results import CeleryObserver

__all__ = [
    "CanaryBridge",
    "Celery",
    "CeleryBridge",
    "CeleryObserver",
    "ExtraArgs",
    "ExtraKwargs",
    "Migration",
    "ModelFields",
    "call_errback",
    "call_task",
    "find_application",
    "forward",
    "job_name",
    "migrate",
    "requeue_rejected",
]
