"""Reads a Celery application and writes the module with its jobs, its schedules and a runtime."""

from __future__ import annotations

import builtins
import os
import re
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, cast

from celery import Celery
from celery.schedules import crontab

import actorjobs
from actorjobs._support.frozen import frozen
from actorjobs.integrations.celery._migration.layout import Parts, for_django, notes_for_django, with_runtime
from actorjobs.integrations.celery._migration.notes import Kind, Note, Notes, source_location
from actorjobs.integrations.celery._migration.schedules import GeneratedSchedule, write_schedule
from actorjobs.integrations.celery._migration.settings import (
    find_settings_modules,
    note_calls,
    note_settings,
    note_worker_extensions,
)
from actorjobs.integrations.celery._migration.tasks import PROCESSES, GeneratedJob, get_task_function, write_job
from actorjobs.integrations.celery._migration.types import TypeWriter
from actorjobs.integrations.celery._names import job_name, queue_name

_ABOUT_PROCESSES: Final = (
    "isolation='process' is what Celery's workers do: leave it out where threads are fine, it is faster"
)
_ABOUT_SCHEDULES: Final = (
    "each worker starts all schedules, whatever its queues: beside celery beat they run twice, so stop that first, "
    "or leave the schedules out until you do"
)
_CLEANUP: Final = "celery.backend_cleanup"
_OF_RESULTS: Final = {_CLEANUP, "celery.accumulate", "celery.chord_unlock"}
_OF_CANVAS: Final = {"celery.chunks", "celery.map", "celery.starmap"}


@frozen
class Migration:
    """The source code of a module, and what a person has to look at."""

    source: str
    notes: Sequence[str]
    """One line each. What does something else than in Celery comes first."""
    jobs: int
    """Without those for Celery's own tasks."""
    schedules: int


def migrate(
    app: Celery, name: str, module: str = "myapp.jobs", *, is_django: bool | None = None, with_types: bool = True
) -> Migration:
    """The jobs and schedules for the application at `name`, which is module:attribute. Connects to nothing. `module` is
    what the result will be, as in "orders.jobs". A Django project gets no runtime, because it has one. The tasks
    have to be imported, as by `find_application`. Without types, the jobs take any argument as it was sent."""
    app.finalize()
    settings, notes, types = find_settings_modules(name.partition(":")[0]), Notes(), TypeWriter(with_hints=with_types)
    note_settings(app, settings, notes)
    tasks, aliases = _tasks(app)
    user_tasks = [task for key, task in tasks.items() if not key.startswith("celery.")]
    note_calls(user_tasks, notes, with_types=with_types)
    note_worker_extensions(app, user_tasks, settings, notes)
    names = Counter(map(job_name, tasks))
    jobs: dict[str, GeneratedJob] = {}
    defined: dict[str, Any] = {"aj": actorjobs, "celery_app": app, "__name__": "migrated"}
    for key, function in _functions(tasks).items():
        note = notes.at(source_location(get_task_function(tasks[key])) or key)
        if names[job_name(key)] > 1:
            note(Kind.OMITTED, "the name of its job would be that of another one, because it has no capitals")
        elif _works((job := write_job(tasks[key], aliases[key], function, types, note)).source, defined, types, note):
            jobs |= dict.fromkeys((key, *aliases[key]), job)
    schedules: list[GeneratedSchedule] = []
    for entry_name, entry in sorted(_schedules(app).items()):
        place, key = settings.locate(f'"{entry_name}"') or settings.locate(f"'{entry_name}'"), entry["task"]
        note = notes.at(f"{place or 'beat_schedule'} ({entry_name})")
        if key not in jobs:
            note(Kind.OMITTED, f"there is no job for {key}")
        elif (one := write_schedule(entry_name, entry, app.tasks[key], jobs[key].name, note)) and _works(
            one.source, defined, types, note
        ):
            schedules.append(one)
    if schedules and app.conf.beat_schedule:
        notes.add(settings.locate("beat_schedule"), Kind.DIFFERS, _ABOUT_SCHEDULES)
    is_django = "DJANGO_SETTINGS_MODULE" in os.environ if is_django is None else is_django
    queues = _queues(app, jobs.values(), schedules)
    if app.conf.worker_concurrency and len(queues) > 1:
        text = f"worker_concurrency={app.conf.worker_concurrency} is now that of each queue, not of all together"
        notes.add(settings.locate("worker_concurrency"), Kind.DIFFERS, text)
    if app.conf.worker_pool in PROCESSES:
        notes.add(None, Kind.CHOICE, _ABOUT_PROCESSES)
    if is_django:
        for text in notes_for_django(module, queues, has_schedules=bool(schedules)):
            notes.add(None, Kind.TO_DO, text)
    written = [*dict.fromkeys(jobs.values())]
    parts = Parts(app=name, modules=types.modules, jobs=written, schedules=schedules, queues=queues, notes=[*notes])
    homes = {get_task_function(tasks[key]).__module__ for key in jobs.keys() & tasks.keys()}
    return Migration(
        source=for_django(parts, homes) if is_django else with_runtime(parts),
        notes=parts.notes,
        jobs=len({job for key, job in jobs.items() if not key.startswith("celery.")}),
        schedules=len(schedules),
    )


def _tasks(app: Celery) -> tuple[Mapping[str, Any], Mapping[str, Sequence[str]]]:
    """The tasks of the application by their names, then those of Celery that chords and the like need; and the other
    names under which each is registered."""
    of_celery = _OF_CANVAS | _OF_RESULTS if app.conf.result_backend else _OF_CANVAS
    keys = [key for key in app.tasks if key in of_celery or not key.startswith("celery.")]
    own = {str.__str__(key): app.tasks[key] for key in keys}
    ordered = sorted(own.items(), key=lambda item: (item[0].startswith("celery."), item[0]))
    tasks = {str.__str__(task.name): task for _, task in ordered}
    return tasks, {name: [key for key in own if own[key] is task and key != name] for name, task in tasks.items()}


def _schedules(app: Celery) -> Mapping[str, Any]:
    """The entries of `beat_schedule`, and the one that `celery beat` adds for backends that keep results forever."""
    entries: dict[str, Any] = dict(app.conf.beat_schedule)
    if app.conf.result_backend and app.conf.result_expires and not app.backend.supports_autoexpire:
        entries.setdefault(_CLEANUP, {"task": _CLEANUP, "schedule": crontab("0", "4"), "options": {"expires": 43200}})
    return entries


def _queues(app: Celery, jobs: Iterable[GeneratedJob], schedules: Iterable[GeneratedSchedule]) -> dict[str, str]:
    """The concurrency of each queue, as source code: that of Celery's workers, by default the number of processors."""
    names = {job.queue for job in jobs} | {one.queue for one in schedules if one.queue is not None}
    # A call may choose any of them. Those of a broadcast have no lasting names.
    names |= {queue_name(name) for name, one in cast("Any", app.amqp).queues.items() if not one.auto_delete}
    return dict.fromkeys(sorted(names), str(app.conf.worker_concurrency or "os.cpu_count() or 1"))


def _works(source: str, defined: dict[str, Any], types: TypeWriter, note: Note) -> bool:
    """Whether this part of the module can be executed after those before it, which have `defined` these names."""
    defined |= types.names | defined  # in the module, too, a function hides what was imported
    try:
        exec(source, defined)
    except Exception as error:  # also a SyntaxError
        note(Kind.OMITTED, f"what was written for it does not work: {type(error).__name__}: {error}")
        return False
    return True


def _functions(tasks: Mapping[str, Any]) -> dict[str, str]:
    """A name for the function of each job: that of the task's function if it is free."""
    short = {key: get_task_function(task).__name__ for key, task in tasks.items()}
    taken = Counter(short.values()) + Counter([*dir(builtins), *sys.stdlib_module_names])
    taken.update(["run", "aj", "celery_app", "runtime", *(key.partition(".")[0] for key in tasks)])
    return {key: name if taken[name] == 1 else re.sub(r"\W", "_", key) for key, name in short.items()}
