"""Import `moved_jobs` and print, as JSON, how it differs from the Celery application.

`benchmarks.features.celery_app` runs this module in the application's own environment.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
from collections.abc import Iterator, Mapping
from datetime import timedelta
from inspect import Parameter, signature
from typing import Any

from celery import Celery
from celery.app.utils import find_app
from celery.schedules import crontab, maybe_schedule

from actorjobs._jobs.declare.discovery import find_definitions
from actorjobs._jobs.definition import Definition
from actorjobs._jobs.payloads import Extras
from actorjobs._model.cron import Cron
from actorjobs.integrations.celery._migration.notes import source_location
from actorjobs.integrations.celery._migration.tasks import get_task_function
from actorjobs.integrations.celery._names import job_name

TICKS = 100


def main() -> None:
    app: Celery = find_app(sys.argv[1])
    app.loader.import_default_modules()
    app.finalize()
    if "DJANGO_SETTINGS_MODULE" in os.environ:
        import django

        django.setup()
    module = importlib.import_module("moved_jobs")
    jobs = {name: job for job in find_definitions(module) for name in (job.name, *job.routing_keys)}
    tasks = {str.__str__(name): task for name, task in app.tasks.items() if not name.startswith("celery.")}
    schedules = {schedule.name: schedule for schedule in _get_schedules(module)}
    entries: dict[str, Any] = dict(app.conf.beat_schedule)
    missing = [name for name in tasks if job_name(name) not in jobs]
    missing += [name for name in entries if job_name(name).rstrip("-") not in schedules]
    differs: dict[str, tuple[str, str]] = {}
    for name, task in tasks.items():
        if reason := "; ".join(_differences(task, jobs[job_name(name)]) if name not in missing else ()):
            differs[name] = (source_location(get_task_function(task)) or name, reason)
    for name, entry in entries.items():
        if name not in missing and (difference := _tick_difference(entry, schedules[job_name(name).rstrip("-")], app)):
            differs[name] = (f"({name})", difference)
    print(json.dumps({"found": len(tasks) + len(entries), "missing": missing, "differs": differs}))


def _get_schedules(module: Any) -> Any:
    """Return the module's schedules. A Django project has them in `SCHEDULES`."""
    return module.runtime._options.schedules if hasattr(module, "runtime") else getattr(module, "SCHEDULES", ())


def _differences(task: Any, job: Definition) -> Iterator[str]:
    """Yield the ways in which the job behaves differently from the Celery task."""
    job_parameters = _parameters(job)
    # An async job is an errback, whose first three arguments Celery supplies.
    task_parameters = list(signature(task.run).parameters.values())[3 if job.is_async else 0 :]
    for parameter in task_parameters:
        if parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
            continue
        if parameter.name not in job_parameters and not {"*args", "**kwargs"} & job_parameters.keys():
            yield f"does not take {parameter.name}"
        elif (
            parameter.name in job_parameters
            and parameter.default is not Parameter.empty
            and job_parameters[parameter.name]
        ):
            yield f"{parameter.name} is required"
    conf = task.app.conf
    hard, soft = (getattr(task, option) or conf[f"task_{option}"] for option in ("time_limit", "soft_time_limit"))
    if conf.worker_pool in ("threads", "solo"):
        hard = soft = None
    if hard != job.timeout:
        yield f"time limit {hard}, timeout {job.timeout}"
    if soft and job.isolation is None and not job.is_async:
        yield "soft time limit"
    if task.rate_limit:
        yield "rate limit"
    if conf.worker_pool in ("prefork", "processes", "solo") and job.isolation is None and not job.is_async:
        yield "performed in a thread"


def _parameters(job: Definition) -> Mapping[str, bool]:
    """Map each parameter to whether it is required. Extras are `*args` and `**kwargs`."""
    required: dict[str, bool] = {}
    for parameter in signature(job.handler).parameters.values():
        markers = [
            marker.value for marker in getattr(parameter.annotation, "__metadata__", ()) if isinstance(marker, Extras)
        ]
        required[markers[0] if markers else parameter.name] = parameter.default is Parameter.empty
    return required


def _tick_difference(entry: Mapping[str, Any], schedule: Any, app: Celery) -> str | None:
    """Describe the first upcoming tick that differs, or return `None` if all match."""
    when: Any = maybe_schedule(entry["schedule"])
    if not isinstance(when, crontab):
        expected = when.run_every.total_seconds()
        actual = schedule.timing.every
        return None if expected == actual else f"expected every {expected} s, got {actual}"
    when.app = app
    last = when.now()
    when.nowfun = lambda: last  # type: ignore[attr-defined]
    ticks = Cron(schedule.timing.cron, schedule.timing.tz).ticks_after(last)
    for _ in range(TICKS):
        begun, delta, _now = when.remaining_delta(last)
        if abs((tick := next(ticks)) - (begun + delta)) > timedelta(seconds=1):
            return f"after {last}: expected {begun + delta}, got {tick}"
        last = tick
    return None


if __name__ == "__main__":
    main()
