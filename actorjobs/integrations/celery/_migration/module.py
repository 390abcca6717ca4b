"""Generate a module of jobs, schedules and a runtime for a Celery application."""

from __future__ import annotations

import builtins
import os
import re
import sys
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, cast

from celery import Celery
from celery.schedules import crontab

import actorjobs
from actorjobs.integrations.celery._fields import CeleryJSON
from actorjobs.integrations.celery._migration.layout import (
    ModuleContents,
    notes_for_django,
    render_django,
    render_standalone,
)
from actorjobs.integrations.celery._migration.notes import Kind, Note, Notes, source_location
from actorjobs.integrations.celery._migration.schedules import GeneratedSchedule, choose_schedule_names, write_schedule
from actorjobs.integrations.celery._migration.settings import (
    find_settings_modules,
    note_calls,
    note_producer_overrides,
    note_settings,
    note_worker_extensions,
)
from actorjobs.integrations.celery._migration.tasks import PROCESSES, GeneratedJob, get_task_function, write_job
from actorjobs.integrations.celery._names import job_name, queue_name

_ABOUT_PROCESSES: Final = (
    "isolation='process' matches Celery's workers. Remove it from jobs that can run in threads, which are faster."
)
_ABOUT_SCHEDULES: Final = (
    "Every worker runs all schedules, regardless of its queues, so they run twice while celery beat is running. "
    "Stop celery beat first, or remove the schedules until you do."
)
_CLEANUP: Final = "celery.backend_cleanup"
_RESULT_TASKS: Final = {_CLEANUP, "celery.accumulate", "celery.chord_unlock"}
_CANVAS_TASKS: Final = {"celery.chunks", "celery.map", "celery.starmap"}


@dataclass(frozen=True, slots=True, kw_only=True)
class Migration:
    """A generated module and the notes to review before using it.

    Attributes:
        source: The module's source code.
        notes: One-line notes. Behavior differences come before omissions and to-dos.
        jobs: The number of jobs, excluding those for Celery's built-in tasks.
        schedules: The number of schedules.
    """

    source: str
    notes: Sequence[str]
    jobs: int
    schedules: int


def migrate(app: Celery, name: str, module: str = "myapp.jobs") -> Migration:
    """Generate jobs and schedules for a Celery application, without connecting to it.

    Args:
        app: The application, with its tasks imported. See `find_application`.
        name: The application's import path, as `module:attribute`.
        module: The import path that the generated module will have.

    Returns:
        The generated source code and its notes.
    """
    app.finalize()
    settings = find_settings_modules(name.partition(":")[0])
    notes = Notes()
    note_settings(app, settings, notes)
    tasks, aliases = _tasks(app)
    user_tasks = [task for key, task in tasks.items() if not key.startswith("celery.")]
    note_calls(user_tasks, notes)
    note_producer_overrides(app, user_tasks, notes)
    note_worker_extensions(app, user_tasks, settings, notes)
    names = Counter(map(job_name, tasks))
    jobs: dict[str, GeneratedJob] = {}
    defined: dict[str, Any] = {
        "aj": actorjobs,
        "actorjobs": actorjobs,
        "CeleryJSON": CeleryJSON,
        "__name__": "migrated",
    }
    for key, function in _choose_function_names(tasks).items():
        note = notes.at(source_location(get_task_function(tasks[key])) or key)
        if names[job_name(key)] > 1:
            note(Kind.OMITTED, "Its job name would collide with another, because job names are lowercase.")
        elif _try_execute((job := write_job(tasks[key], aliases[key], function, note)).source, defined, note):
            jobs |= dict.fromkeys((key, *aliases[key]), job)
    schedules: list[GeneratedSchedule] = []
    entries = _schedules(app)
    schedule_names = choose_schedule_names(entries)
    for entry_name, entry in sorted(entries.items()):
        location = settings.locate(f'"{entry_name}"') or settings.locate(f"'{entry_name}'")
        key = entry["task"]
        note = notes.at(f"{location or 'beat_schedule'} ({entry_name})")
        if key not in jobs:
            note(Kind.OMITTED, f"There is no job for {key}.")
            continue
        schedule = write_schedule(schedule_names[entry_name], entry, app.tasks[key], jobs[key].name, note)
        if schedule is not None and _try_execute(schedule.source, defined, note):
            schedules.append(schedule)
    if schedules and app.conf.beat_schedule:
        notes.add(settings.locate("beat_schedule"), Kind.DIFFERS, _ABOUT_SCHEDULES)
    is_django = "DJANGO_SETTINGS_MODULE" in os.environ
    queues = _queues(app, jobs.values(), schedules)
    if app.conf.worker_concurrency and len(queues) > 1:
        text = f"worker_concurrency={app.conf.worker_concurrency} now applies to each queue, not to the whole worker."
        notes.add(settings.locate("worker_concurrency"), Kind.DIFFERS, text)
    if app.conf.worker_pool in PROCESSES:
        notes.add(None, Kind.NOTE, _ABOUT_PROCESSES)
    if is_django:
        for text in notes_for_django(module, queues, has_schedules=bool(schedules)):
            notes.add(None, Kind.TO_DO, text)
    unique_jobs = list(dict.fromkeys(jobs.values()))
    parts = ModuleContents(app=name, jobs=unique_jobs, schedules=schedules, queues=queues, notes=[*notes])
    task_modules = {get_task_function(tasks[key]).__module__ for key in jobs.keys() & tasks.keys()}
    return Migration(
        source=render_django(parts, task_modules) if is_django else render_standalone(parts),
        notes=parts.notes,
        jobs=len({job for key, job in jobs.items() if not key.startswith("celery.")}),
        schedules=len(schedules),
    )


def _tasks(app: Celery) -> tuple[Mapping[str, Any], Mapping[str, Sequence[str]]]:
    """Return the tasks and their aliases, both by task name.

    The application's tasks come first, then the built-in tasks that canvases need.
    """
    built_in = _CANVAS_TASKS | _RESULT_TASKS if app.conf.result_backend else _CANVAS_TASKS
    keys = [key for key in app.tasks if key in built_in or not key.startswith("celery.")]
    registered = {str.__str__(key): app.tasks[key] for key in keys}
    ordered = sorted(registered.items(), key=lambda item: (item[0].startswith("celery."), item[0]))
    tasks = {str.__str__(task.name): task for _, task in ordered}
    return tasks, {
        name: [key for key in registered if registered[key] is task and key != name] for name, task in tasks.items()
    }


def _schedules(app: Celery) -> Mapping[str, Any]:
    """Return `beat_schedule`, plus beat's cleanup entry if results don't auto-expire."""
    entries: dict[str, Any] = dict(app.conf.beat_schedule)
    if app.conf.result_backend and app.conf.result_expires and not app.backend.supports_autoexpire:
        entries.setdefault(_CLEANUP, {"task": _CLEANUP, "schedule": crontab("0", "4"), "options": {"expires": 43200}})
    return entries


def _queues(app: Celery, jobs: Iterable[GeneratedJob], schedules: Iterable[GeneratedSchedule]) -> dict[str, str]:
    """Return the concurrency of each queue as source code, using Celery's setting."""
    names = {job.queue for job in jobs} | {schedule.queue for schedule in schedules if schedule.queue is not None}
    # A call may choose any declared queue. Broadcast queues have no stable names.
    names |= {queue_name(name) for name, queue in cast("Any", app.amqp).queues.items() if not queue.auto_delete}
    return dict.fromkeys(sorted(names), str(app.conf.worker_concurrency or "os.cpu_count() or 1"))


def _try_execute(source: str, defined: dict[str, Any], note: Note) -> bool:
    """Execute generated code in the `defined` namespace and return `True` on success."""
    try:
        exec(source, defined)
    except Exception as error:  # This includes `SyntaxError`.
        note(Kind.OMITTED, f"The generated code failed: {type(error).__name__}: {error}")
        return False
    return True


def _choose_function_names(tasks: Mapping[str, Any]) -> dict[str, str]:
    """Choose each job's function name, reusing the task's unless it is taken."""
    short = {key: get_task_function(task).__name__ for key, task in tasks.items()}
    taken = Counter(short.values()) + Counter([*dir(builtins), *sys.stdlib_module_names])
    taken.update(["run", "aj", "actorjobs", "celery_app", "runtime", *(key.partition(".")[0] for key in tasks)])
    return {key: name if taken[name] == 1 else re.sub(r"\W", "_", key) for key, name in short.items()}
