"""Set up Django and expose its runtime to the `actorjobs` command.

`DJANGO_SETTINGS_MODULE` must be set.
"""

import django

from actorjobs.integrations.django._logs import reconcile_logs

django.setup()
reconcile_logs()

from actorjobs.integrations.django.runtime import get_runtime  # noqa: E402

__all__ = ["runtime"]

runtime = get_runtime()
