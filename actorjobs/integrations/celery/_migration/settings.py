"""Check a Celery application's settings and signal handlers for migration issues."""

from __future__ import annotations

import os
import re
import sys
import weakref
from collections.abc import Collection, Iterable, Iterator
from functools import cached_property
from pathlib import Path
from typing import Any, Final, cast

from celery import Celery, Task, signals
from celery.utils.dispatch import Signal

from actorjobs._codec import MAX_SIZE
from actorjobs._support.text import plural
from actorjobs.integrations.celery._migration.notes import Kind, Notes, display_path, source_location
from actorjobs.integrations.celery._migration.tasks import get_task_function
from actorjobs.integrations.celery._tasks.arguments import is_decorated
from actorjobs.integrations.celery._transport.message import is_accepted

_SUPPORTED_SIGNALS: Final = {
    *("import_modules", "worker_process_init"),
    *("task_prerun", "task_postrun", "task_success", "task_retry", "task_failure"),
}
"""The signals that are still sent after the migration.

The generated module sends `import_modules`, and `call_task` sends the rest.
"""
_SIGNAL_ADVICE: Final = {
    "log": "`actorjobs worker` configures logging.",
    "publish": "Use the runtime's dispatch_middleware= option.",
    "task": "Use the runtime's middleware= or observers= option.",
}
"""Migration advice for signals, keyed by a substring of the signal's name."""
_SCHEDULER: Final = "celery.beat:PersistentScheduler"
_REQUEST: Final = "celery.worker.request.Request"
_SETTINGS: Final = re.compile(r"sett|conf|celery")
_CONTROL: Final = re.compile(
    r"\bcontrol\.(revoke\w*|terminate|purge|discard_all|inspect|add_consumer|cancel_consumer|rate_limit|time_limit|pool_\w+"
    r"|shutdown|broadcast|ping)\(|(AsyncResult\(.*\)|\bresult|\btask)\.revoke\("
)


class Sources:
    """The searchable source code of imported modules."""

    def __init__(self, modules: Iterable[str]) -> None:
        self._files = [getattr(sys.modules.get(module), "__file__", None) for module in modules]

    def find(self, pattern: re.Pattern[str]) -> Iterator[str]:
        """Yield the `file:line` of each match."""
        for file, lines in self._lines.items():
            yield from (f"{file}:{number}" for number, line in enumerate(lines, 1) if pattern.search(line))

    def locate(self, word: str) -> str | None:
        """Return the `file:line` of the first case-insensitive occurrence of `word`."""
        return next(self.find(re.compile(re.escape(word), re.IGNORECASE)), None)

    @cached_property
    def _lines(self) -> dict[str, list[str]]:
        return {
            display_path(file): Path(file).read_text(encoding="utf-8", errors="replace").splitlines()
            for file in self._files
            if file and file.endswith(".py")
        }


def find_settings_modules(module: str) -> Sources:
    """Return the modules likely to configure the application defined in `module`."""
    packages = {name.partition(".")[0] for name in (module, os.environ.get("DJANGO_SETTINGS_MODULE", ""))}
    return Sources([module, *sorted(name for name in sys.modules if _is_in(name, packages) and _SETTINGS.search(name))])


def _is_in(module: str, packages: Collection[str]) -> bool:
    return module.partition(".")[0] in packages


def note_settings(app: Celery, settings: Sources, notes: Notes) -> None:
    """Add notes about settings and signal handlers that need attention."""
    if not is_accepted(app, serializer := app.conf.task_serializer):
        location = settings.locate("task_serializer")
        text = f"The bridge rejects messages serialized with {serializer}. Set task_serializer='json' first."
        notes.add(location, Kind.DIFFERS, text)
    if app.conf.worker_concurrency == 1:
        text = "Tasks that arrive together start in any order, unless you run the bridge with --prefetch 1."
        notes.add(settings.locate("worker_concurrency"), Kind.DIFFERS, text)
    if app.conf.worker_max_memory_per_child:
        text = "Child processes are not recycled by memory use. See the worker's --max-memory option and aj.Process."
        notes.add(settings.locate("max_memory_per_child"), Kind.DIFFERS, text)
    if app.conf.beat_cron_starting_deadline is not None:
        text = (
            'After downtime, a schedule runs its latest missed tick, however old. To prevent that, set misfire="skip".'
        )
        notes.add(settings.locate("beat_cron_starting_deadline"), Kind.DIFFERS, text)
    if (scheduler := app.conf.beat_scheduler) != _SCHEDULER or "django_celery_beat" in sys.modules:
        name = "django_celery_beat" if scheduler == _SCHEDULER else getattr(scheduler, "__name__", scheduler)
        location = settings.locate("beat_scheduler") or settings.locate(name)
        text = f"Schedules managed by {name} are not migrated. Define them with schedules= or runtime.schedules.put()."
        notes.add(location, Kind.OMITTED, text)
    for name, signal in sorted(vars(signals).items()):
        if isinstance(signal, Signal) and name not in _SUPPORTED_SIGNALS:
            advice = next((hint for word, hint in _SIGNAL_ADVICE.items() if word in name), None)
            advice = advice or "Move its setup and teardown to the runtime's context= option."
            for handler in _handlers(signal):
                text = f"{handler.__qualname__} handles the signal {name}, which actorjobs does not send. {advice}"
                notes.add(source_location(handler), Kind.DIFFERS, text)


def note_worker_extensions(app: Celery, tasks: Iterable[Any], settings: Sources, notes: Notes) -> None:
    """Add notes about bootsteps and `Request` classes, which need a Celery worker."""
    for blueprint, steps in sorted(app.steps.items()):
        for name in sorted(map(_qualified_name, steps)):
            text = f"The {blueprint} bootstep {name} will not run. Move its work to the runtime's context= option."
            notes.add(settings.locate(name.rpartition(".")[2]), Kind.DIFFERS, text)
    for task in tasks:
        if (name := _qualified_name(task.Request)) != _REQUEST:
            text = f"The Request class {name} is not used. Move hooks such as on_timeout to observers=."
            notes.add(source_location(get_task_function(task)) or task.name, Kind.DIFFERS, text)


def note_producer_overrides(app: Celery, tasks: Iterable[Any], notes: Notes) -> None:
    """Add notes about overrides of the methods that publish a task."""
    methods: list[tuple[object, type, str]] = [(app, Celery, "send_task")]
    methods += [(task, Task, name) for task in tasks for name in ("delay", "apply_async")]
    for target, base, name in methods:
        method = getattr(target, name)
        if getattr(method, "__func__", method) is not getattr(base, name):
            text = (
                f"dispatch() and schedules skip the custom {name}(), and lose anything that it adds, such as a "
                "tenant's schema. Pass headers with job.options(meta={'celery': {'headers': ...}})."
            )
            notes.add(source_location(method), Kind.DIFFERS, text)


def _qualified_name(target: Any) -> str:
    """Return the dotted name of a class, which Celery also accepts as an import path."""
    if isinstance(target, str):
        return target.replace(":", ".")
    kind = cast("Any", target if isinstance(target, type) else target.__class__)
    return f"{kind.__module__}.{kind.__name__}"


def note_calls(tasks: Collection[Any], notes: Notes) -> None:
    """Add notes about differences common to all tasks, and about remote control calls."""
    text = (
        f"Arguments are limited to {MAX_SIZE >> 20} MiB of JSON. The bridge moves a larger message to "
        "<queue>.rejected, and its producer gets no error. Pass an ID instead of large data."
    )
    notes.add(None, Kind.DIFFERS, text)
    if early := sum(not task.acks_late for task in tasks):
        text = (
            f"If a worker dies, Celery drops tasks without acks_late=True ({plural(early, 'task')}), "
            "but actorjobs runs them again."
        )
        notes.add(None, Kind.DIFFERS, text)
    if wrapped := sum(task.typing and is_decorated(task) for task in tasks):
        text = (
            f"Found decorators on {plural(wrapped, 'task')}. "
            "If a decorator adds or removes arguments, set typing=False and migrate again."
        )
        notes.add(None, Kind.DIFFERS, text)
    packages = {type(task).__module__.partition(".")[0] for task in tasks}
    for location in Sources(sorted(name for name in [*sys.modules] if _is_in(name, packages))).find(_CONTROL):
        text = "Celery's remote control does not affect runs. Use run.cancel() and runtime.queues."
        notes.add(location, Kind.DIFFERS, text)


def _handlers(signal: Any) -> Iterator[Any]:
    """Yield the application's handlers for a signal."""
    for _, receiver in signal.receivers or ():
        function = cast("Any", receiver() if isinstance(receiver, weakref.ref) else receiver)
        if function is not None and not function.__module__.startswith("celery."):
            yield function
