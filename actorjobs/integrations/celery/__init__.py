"""For applications that move from Celery: runs for what Celery producers publish, and Celery tasks for runs."""

from celery import Celery

from actorjobs.integrations.celery.application import find_application
from actorjobs.integrations.celery.bridge import CeleryBridge, return_refused
from actorjobs.integrations.celery.errbacks import call_errback
from actorjobs.integrations.celery.fields import ModelFields, OtherArguments, OtherKeywords
from actorjobs.integrations.celery.forwarding import forward
from actorjobs.integrations.celery.migration import Migration, migrate
from actorjobs.integrations.celery.names import job_name
from actorjobs.integrations.celery.performing import call_task
from actorjobs.integrations.celery.results import CeleryObserver
from actorjobs.integrations.celery.trial import TrialBridge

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
