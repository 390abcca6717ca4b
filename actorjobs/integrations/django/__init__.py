"""Integrate actorjobs with Django.

Install `actorjobs[django]` and add `"actorjobs.integrations.django"` to
`INSTALLED_APPS`. `manage.py migrate` creates the tables, and `manage.py actorjobs
worker` starts a worker.

Runs are dispatched on Django's database connection, so a run dispatched inside
`transaction.atomic()` exists only if the transaction commits. On Django 6,
`actorjobs.integrations.django.backend.TaskBackend` is a backend for `django.tasks`.
"""

from actorjobs.integrations.django._tasks.options import job_options

__all__ = ["job_options"]
