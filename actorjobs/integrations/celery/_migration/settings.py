"""What a person has to look at in the settings and signal handlers of a Celery application."""

from __future__ import annotations

import os
import re
import sys
import weakref
from collections.abc import Collection, Iterable, Iterator
from functools import cached_property
from pathlib import Path
from typing import Any, Final, cast

from celery import Celery, signals
from celery.utils.dispatch import Signal

from actorjobs.integrations.celery._migration.notes import Kind, Notes, display_path, source_location
from actorjobs.integrations.celery._migration.tasks import get_signature, get_task_function, is_decorated
from actorjobs.integrations.celery._transport.message import is_accepted

_SENT: Final = {
    *("import_modules", "worker_process_init"),
    *("task_prerun", "task_postrun", "task_success", "task_retry", "task_failure"),
}
"""Signals that are sent here, too: the first one by the new module, the others by `call_task`."""
_HERE: Final = {
    "log": "actorjobs worker sets up logging",
    "publish": "use dispatch_middleware= of the runtime",
    "task": "use middleware= or observers= of the runtime",
}
"""What replaces signals with these words in their names."""
_SCHEDULER: Final = "celery.beat:PersistentScheduler"
_REQUEST: Final = "celery.worker.request.Request"
_SETTINGS: Final = re.compile(r"sett|conf|celery")
_CONTROL: Final = re.compile(
    r"\bcontrol\.(revoke\w*|terminate|purge|discard_all|inspect|add_consumer|cancel_consumer|rate_limit|time_limit|pool_\w+"
    r"|shutdown|broadcast|ping)\(|(AsyncResult\(.*\)|\bresult|\btask)\.revoke\("
)


class Sources:
    """The lines of imported modules."""

    def __init__(self, modules: Iterable[str]) -> None:
        self._files = [getattr(sys.modules.get(one), "__file__", None) for one in modules]

    def find(self, pattern: re.Pattern[str]) -> Iterator[str]:
        """Where it matches, as file:line."""
        for file, lines in self._lines.items():
            yield from (f"{file}:{number}" for number, line in enumerate(lines, 1) if pattern.search(line))

    def locate(self, word: str) -> str | None:
        """The first line that has this word, in capitals or not."""
        return next(self.find(re.compile(re.escape(word), re.IGNORECASE)), None)

    @cached_property
    def _lines(self) -> dict[str, list[str]]:
        return {
            display_path(one): Path(one).read_text(encoding="utf-8", errors="replace").splitlines()
            for one in self._files
            if one and one.endswith(".py")
        }


def find_settings_modules(module: str) -> Sources:
    """The modules that configure the application which is in this one."""
    tops = {one.partition(".")[0] for one in (module, os.environ.get("DJANGO_SETTINGS_MODULE", ""))}
    return Sources([module, *sorted(one for one in sys.modules if _is_in(one, tops) and _SETTINGS.search(one))])


def _is_in(module: str, tops: Collection[str]) -> bool:
    return module.partition(".")[0] in tops


def note_settings(app: Celery, settings: Sources, notes: Notes) -> None:
    """Note what differs or has to be done because of settings and signal handlers."""
    if not is_accepted(app, serializer := app.conf.task_serializer):
        place = settings.locate("task_serializer")
        text = f"the bridge refuses messages whose serializer is {serializer}: set task_serializer='json' first"
        notes.add(place, Kind.DIFFERS, text)
    if app.conf.worker_concurrency == 1:
        text = "tasks that arrive together start in any order, unless the bridge has --prefetch 1"
        notes.add(settings.locate("worker_concurrency"), Kind.DIFFERS, text)
    if app.conf.worker_max_memory_per_child:
        text = "a child process is not replaced when it has grown: see --max-memory of the worker, and aj.Process"
        notes.add(settings.locate("max_memory_per_child"), Kind.DIFFERS, text)
    if (scheduler := app.conf.beat_scheduler) != _SCHEDULER or "django_celery_beat" in sys.modules:
        name = "django_celery_beat" if scheduler == _SCHEDULER else getattr(scheduler, "__name__", scheduler)
        place = settings.locate("beat_scheduler") or settings.locate(name)
        text = f"schedules that {name} keeps or makes: write them as schedules= or with runtime.schedules.put()"
        notes.add(place, Kind.OMITTED, text)
    for name, signal in sorted(vars(signals).items()):
        if isinstance(signal, Signal) and name not in _SENT:
            advice = next((told for word, told in _HERE.items() if word in name), None)
            advice = advice or "open and close in context= of the runtime what it sets up"
            for handler in _handlers(signal):
                text = f"{handler.__qualname__} handles the signal {name}, which workers do not send here: {advice}"
                notes.add(source_location(handler), Kind.DIFFERS, text)


def note_worker_extensions(app: Celery, tasks: Iterable[Any], settings: Sources, notes: Notes) -> None:
    """Note the bootsteps and `Request` classes, which only Celery's workers run."""
    for blueprint, steps in sorted(app.steps.items()):
        for name in sorted(map(_qualified_name, steps)):
            text = f"the {blueprint} bootstep {name} does not run here: move its work to context= of the runtime"
            notes.add(settings.locate(name.rpartition(".")[2]), Kind.DIFFERS, text)
    for task in tasks:
        if (name := _qualified_name(task.Request)) != _REQUEST:
            text = f"the Request class {name} is not used here: move hooks such as on_timeout to observers="
            notes.add(source_location(get_task_function(task)) or task.name, Kind.DIFFERS, text)


def _qualified_name(target: Any) -> str:
    """Return the dotted name of a class, which Celery also accepts as an import path."""
    if isinstance(target, str):
        return target.replace(":", ".")
    kind = cast("Any", target if isinstance(target, type) else target.__class__)
    return f"{kind.__module__}.{kind.__name__}"


def note_calls(tasks: Collection[Any], notes: Notes, *, with_types: bool) -> None:
    """Note what differs for all tasks, and where the application speaks to Celery's workers."""
    if early := sum(not task.acks_late for task in tasks):
        text = f"without acks_late=True ({early} tasks): if a worker dies, Celery forgets them, here they start again"
        notes.add(None, Kind.DIFFERS, text)
    if with_types and (typed := sum(_has_hints(task) for task in tasks)):
        text = f"type hints are checked ({typed} tasks): int makes 7 of '7', str refuses a UUID; --no-types takes all"
        notes.add(None, Kind.DIFFERS, text)
    if wrapped := sum(task.typing and is_decorated(task) for task in tasks):
        text = f"decorators ({wrapped} tasks): if one adds or takes arguments, set typing=False and migrate again"
        notes.add(None, Kind.DIFFERS, text)
    parameters = [one for task in tasks for one in get_signature(task).parameters.values()]
    if untyped := sum(one.annotation is one.empty for one in parameters):
        notes.add(None, Kind.TO_DO, f"{untyped} parameters have no type, and take any JSON")
    tops = {type(task).__module__.partition(".")[0] for task in tasks}
    for place in Sources(sorted(one for one in [*sys.modules] if _is_in(one, tops))).find(_CONTROL):
        text = "Celery's remote control does not reach runs: use run.cancel() and runtime.queues"
        notes.add(place, Kind.DIFFERS, text)


def _has_hints(task: Any) -> bool:
    return any(one.annotation is not one.empty for one in get_signature(task).parameters.values())


def _handlers(signal: Any) -> Iterator[Any]:
    """The application's functions that handle it."""
    for _, receiver in signal.receivers or ():
        function = cast("Any", receiver() if isinstance(receiver, weakref.ref) else receiver)
        if function is not None and not function.__module__.startswith("celery."):
            yield function
