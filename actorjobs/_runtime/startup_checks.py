"""Jobs and schedules of an application that no worker could serve. Workers leave them out and serve all others."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from actorjobs._engine.dispatch import prepare_envelope
from actorjobs._isolation.bootstrap import find_isolation_error
from actorjobs._jobs import Schedule
from actorjobs._jobs.registry import Registry
from actorjobs.errors import ActorJobsError


def find_startup_errors(
    registry: Registry,
    schedules: Sequence[Schedule],
    *,
    context: Callable[..., Any] | None,
) -> dict[str, str]:
    """The reasons, as in `{"job reports:build": ...}`."""
    found: dict[str, str] = {}
    for job in registry.definitions:
        if why := find_isolation_error(job, context):
            found |= {f"job {name}": why for name in (job.name, *job.aliases)}
    for schedule in schedules:
        try:
            prepare_envelope(schedule.envelope, registry)
        except ActorJobsError as error:
            found[f"schedule {schedule.name}"] = str(error)
    return found
