"""actorjobs as a Django application: add `"actorjobs.integrations.django"` to `INSTALLED_APPS`.

Runs are dispatched on Django's own connection: a run that is dispatched within `transaction.atomic()` exists if the
block commits. `manage.py migrate` creates the tables, `manage.py actorjobs worker` performs the runs. With Django 6,
`actorjobs.integrations.django.backend.TaskBackend` is a backend for `django.tasks`.

Needs `actorjobs[django]`.
"""

from actorjobs.integrations.django._options import job_options

__all__ = ["job_options"]
