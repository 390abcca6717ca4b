"""Find the jobs and schedules that no worker can run, so that workers can skip them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from actorjobs._engine.dispatch import prepare_envelope
from actorjobs._isolation.bootstrap import find_isolation_error
from actorjobs._isolation.middleware import dump_middleware
from actorjobs._jobs.declare.schedule import Schedule
from actorjobs._jobs.middleware import Hooks
from actorjobs._jobs.registry import Registry
from actorjobs.errors import ActorJobsError, InvalidOption


def find_startup_errors(
    registry: Registry,
    schedules: Sequence[Schedule],
    *,
    context: Callable[..., Any] | None,
    hooks: Hooks,
) -> dict[str, str]:
    """Return the error messages, keyed by `job NAME`, `queue NAME`, or `schedule NAME`."""
    errors: dict[str, str] = {}
    isolated = [f"job {job.name}" for job in registry.definitions if job.isolation is not None]
    isolated += [f"queue {name}" for name, queue in registry.queues.items() if queue.isolation is not None]
    if isolated:
        try:
            dump_middleware(hooks)
        except InvalidOption as error:
            errors = dict.fromkeys(isolated, str(error))
    for job in registry.definitions:
        reason = find_isolation_error(job, context)
        if reason:
            errors[f"job {job.name}"] = reason
    for schedule in schedules:
        try:
            prepare_envelope(schedule.envelope, registry)
        except ActorJobsError as error:
            errors[f"schedule {schedule.name}"] = str(error)
    return errors
