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

from actorjobs._jobs import Definition
from actorjobs._jobs.declare.discovery import find_definitions
from actorjobs._model.cron import Cron
from actorjobs.integrations.celery import job_name
from actorjobs.integrations.celery._fields import Extras
from actorjobs.integrations.celery._migration.notes import source_location
from actorjobs.integrations.celery._migration.tasks import get_task_function

TICKS = 100


def main() -> None:
    app: Celery = find_app(sys.argv[1])
    app.loader.import_default_modules()
    app.finalize()
    if "DJANGO_SETTINGS_MODULE" in os.environ:
        import django

        django.setup()
    module = importlib.import_module("moved_jobs")
    jobs = {name: one for one in find_definitions(module) for name in (one.name, *one.aliases)}
    tasks = {str.__str__(name): task for name, task in app.tasks.items() if not name.startswith("celery.")}
    schedules = {one.name: one for one in _schedules_of(module)}
    entries: dict[str, Any] = dict(app.conf.beat_schedule)
    missing = [name for name in tasks if job_name(name) not in jobs]
    missing += [name for name in entries if job_name(name).rstrip("-") not in schedules]
    differs: dict[str, tuple[str, str]] = {}
    for name, task in tasks.items():
        if why := "; ".join(_differences(task, jobs[job_name(name)]) if name not in missing else ()):
            differs[name] = (source_location(get_task_function(task)) or name, why)
    for name, entry in entries.items():
        if name not in missing and (other := _other_ticks(entry, schedules[job_name(name).rstrip("-")], app)):
            differs[name] = (f"({name})", other)
    print(json.dumps({"found": len(tasks) + len(entries), "missing": missing, "differs": differs}))


def _schedules_of(module: Any) -> Any:
    """Those of a Django project have a name of their own."""
    return module.runtime._options.schedules if hasattr(module, "runtime") else getattr(module, "SCHEDULES", ())


def _differences(task: Any, job: Definition) -> Iterator[str]:
    """What the job would do in another way than a worker of Celery's."""
    taken = _parameters(job)
    given = [*signature(task.run).parameters.values()][3 if job.is_async else 0 :]  # after what errbacks are told
    for one in given:
        if one.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
            continue
        if one.name not in taken and not {"*args", "**kwargs"} & taken.keys():
            yield f"does not take {one.name}"
        elif one.name in taken and one.default is not Parameter.empty and taken[one.name]:
            yield f"{one.name} is required"
    conf = task.app.conf
    hard, soft = (getattr(task, one) or conf[f"task_{one}"] for one in ("time_limit", "soft_time_limit"))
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
    """Whether each is required. Those for other arguments have the names `*args` and `**kwargs`."""
    taken: dict[str, bool] = {}
    for one in signature(job.handler).parameters.values():
        marks = [mark.value for mark in getattr(one.annotation, "__metadata__", ()) if isinstance(mark, Extras)]
        taken[marks[0] if marks else one.name] = one.default is Parameter.empty
    return taken


def _other_ticks(entry: Mapping[str, Any], schedule: Any, app: Celery) -> str | None:
    """The first of the next ticks that differs."""
    when: Any = maybe_schedule(entry["schedule"])
    if not isinstance(when, crontab):
        expected, given = when.run_every.total_seconds(), schedule.timing.every
        return None if expected == given else f"every {expected} s, here {given}"
    when.app = app
    last = when.now()
    when.nowfun = lambda: last  # type: ignore[attr-defined]
    ticks = Cron(schedule.timing.cron, schedule.timing.tz).ticks_after(last)
    for _ in range(TICKS):
        begun, delta, _now = when.remaining_delta(last)
        if abs((tick := next(ticks)) - (begun + delta)) > timedelta(seconds=1):
            return f"after {last}: {begun + delta}, here {tick}"
        last = tick
    return None


if __name__ == "__main__":
    main()
