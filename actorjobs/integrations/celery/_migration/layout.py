"""Puts the written jobs and schedules together: as a module with a runtime, or as one for a Django project."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from textwrap import indent
from typing import Final

from actorjobs._support.frozen import frozen
from actorjobs._support.text import one_line
from actorjobs.integrations.celery._migration.schedules import GeneratedSchedule
from actorjobs.integrations.celery._migration.tasks import GeneratedJob
from actorjobs.integrations.celery._migration.text import INDENT, quoted, wrapped
from actorjobs.integrations.celery._migration.types import HERE

HEAD: Final = '''\
"""Jobs for the Celery tasks of {app}. Written by `actorjobs migrate celery`.

Each job calls the function of its task. Move the code here, one task after the other.
"""

# To be done by a person:
{todo}
{imports}
celery_app = {name}
'''
_GRACE: Final = "24 * 3600"
_OBSERVERS: Final = f"[{HERE}.CeleryObserver(celery_app)]"


@frozen
class Parts:
    """What is in a module. `app` is the Celery application, as module:attribute. `modules` are imported if the jobs or
    schedules name them."""

    app: str
    modules: Iterable[str]
    jobs: Sequence[GeneratedJob]
    schedules: Sequence[GeneratedSchedule]
    queues: Mapping[str, str]
    """Their concurrency, as source code."""
    notes: Sequence[str]


def with_runtime(parts: Parts) -> str:
    """A module that workers can be started with."""
    options = _list("jobs", [job.name for job in parts.jobs])
    options += _list("schedules", [one.source for one in parts.schedules])
    options += wrapped("queues={", _items(parts.queues), "},")
    options += f"grace={_GRACE},  # as in Celery, a worker that is stopped waits for its tasks\n"
    options += f"observers={_OBSERVERS},\n"
    runtime = f"\n\nruntime = aj.Runtime(\n{indent(options, INDENT)})\n"
    return f"{_head(parts, has_runtime=True)}celery_app.loader.import_default_modules()\n{_jobs(parts)}{runtime}"


def for_django(parts: Parts, tasks: Iterable[str]) -> str:
    """A module that is imported when Django is ready. It imports the modules with the `tasks` one by one: for all of
    them together, Celery would set Django up again and check the whole project."""
    load = "".join(f"celery_app.loader.import_task_module({quoted(one)})\n" for one in sorted(tasks))
    schedules = "".join(f"{indent(one.source, INDENT)},\n" for one in parts.schedules)
    tail = f"\n\nOBSERVERS = {_OBSERVERS}\n" + (f"SCHEDULES = [\n{schedules}]\n" if schedules else "")
    return f"{_head(parts, has_runtime=False)}{load}{_jobs(parts)}{tail}"


def notes_for_django(module: str, queues: Mapping[str, str], *, has_schedules: bool) -> Iterator[str]:
    """What to do with the new module."""
    yield (
        'Django: add "actorjobs.integrations.django" to INSTALLED_APPS. Workers find jobs in the module `jobs` of each '
        f"installed application, so {module} has to be one of these"
    )
    names = ("observers", "schedules") if has_schedules else ("observers",)
    places = "".join(f'"{name}": "{module}.{name.upper()}", ' for name in names)
    others = f'"grace": {_GRACE}, "queues": {{{", ".join(_items(queues))}}}'
    yield f"Django: add to the settings: ACTORJOBS = {{{places}{others}}}"
    yield (
        "Django: start manage.py migrate, then manage.py actorjobs worker, and the bridge with "
        "manage.py actorjobs bridge celery -Q ... --app ..."
    )


def _items(queues: Mapping[str, str]) -> list[str]:
    return [f'"{name}": {concurrency}' for name, concurrency in queues.items()]


def _head(parts: Parts, *, has_runtime: bool) -> str:
    body = "".join([one.source for one in parts.jobs] + [one.source for one in parts.schedules])
    module, _, attribute = parts.app.partition(":")
    used = {module, HERE, *(one for one in parts.modules if f"{one}." in body)}
    used |= {"os"} if has_runtime and any("os." in one for one in parts.queues.values()) else set()
    standard = {one for one in used if one.partition(".")[0] in sys.stdlib_module_names}
    ours = {one for one in used if one.startswith("actorjobs.")}
    imports = [_imports(standard), f"import actorjobs as aj\n{_imports(ours)}", _imports(used - standard - ours)]
    return HEAD.format(
        app=parts.app,
        todo="".join(f"# - {one_line(note)}\n" for note in parts.notes) or "# - nothing\n",
        imports="\n".join(filter(None, imports)),
        name=f"{module}.{attribute}",
    )


def _jobs(parts: Parts) -> str:
    return "".join(f"\n\n{job.source}" for job in parts.jobs)


def _imports(modules: Iterable[str]) -> str:
    return "".join(f"import {one}\n" for one in sorted(modules))


def _list(option: str, items: Sequence[str]) -> str:
    """An option of the runtime with one item on each line; nothing without items."""
    lines = "".join(f"{item},\n" for item in items)
    return f"{option}=[\n{indent(lines, INDENT)}],\n" if items else ""
