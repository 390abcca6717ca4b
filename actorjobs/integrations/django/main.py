"""Set up Django and expose its runtime to the `actorjobs` command.

`DJANGO_SETTINGS_MODULE` must be set.
"""

import django
from django.apps import apps

from actorjobs.integrations.django._logs import reconcile_logs
from actorjobs.integrations.django._script import repeat_setup

if not apps.ready:
    repeat_setup()
if not apps.ready:  # There is no script. A second setup could disable the application's loggers.
    django.setup()
reconcile_logs()

from actorjobs.integrations.django.runtime import get_runtime  # noqa: E402

__all__ = ["runtime"]

runtime = get_runtime()
