"""The work of `handler_kinds` as Django tasks. Importing this module sets up Django."""

from __future__ import annotations

from typing import Any

import django
from django.conf import settings

from tests.testing.handler_kinds import OPTIONS, Work, in_thread, on_loop

settings.INSTALLED_APPS += [__package__]
django.setup()

from actorjobs.integrations.django import job_options  # noqa: E402
from tests.integrations.django.errands.api import task  # noqa: E402


@task
@job_options(**OPTIONS)
async def async_task(work: dict[str, Any]) -> dict[str, Any]:
    return await on_loop(Work(**work))


@task
@job_options(**OPTIONS)
def def_task(work: dict[str, Any]) -> dict[str, Any]:
    return in_thread(Work(**work))


KINDS: dict[str, Any] = {"async task": async_task, "def task": def_task}
