"""For applications that move from Celery: runs for what Celery producers publish, and Celery tasks for runs."""

from celery import Celery

from actorjobs.integrations.celery._app_loader import find_application
from actorjobs.integrations.celery._bridge import CeleryBridge, return_refused
from actorjobs.integrations.celery._canary import TrialBridge
from actorjobs.integrations.celery._fields import ModelFields, OtherArguments, OtherKeywords
from actorjobs.integrations.celery._migration import Migration, migrate
from actorjobs.integrations.celery._names import job_name
from actorjobs.integrations.celery._tasks.errbacks import call_errback
from actorjobs.integrations.celery._tasks.execute import call_task
from actorjobs.integrations.celery._tasks.forwarding import forward
from actorjobs.integrations.celery._tasks.results import CeleryObserver

__all__ = [
    "Celery",
    "CeleryBridge",
    "CeleryObserver",
    "Migration",
    "ModelFields",
    "OtherArguments",
    "OtherKeywords",
    "TrialBridge",
    "call_errback",
    "call_task",
    "find_application",
    "forward",
    "job_name",
    "migrate",
    "return_refused",
]
