"""Find the modules that define a Django project's jobs and tasks.

A task is enqueued under its own name only if workers register that name. The result
must therefore be the same in every process, whatever else the process has imported.
"""

from __future__ import annotations

import ast
import inspect
import sys
from collections.abc import Iterator
from importlib import import_module
from importlib.util import resolve_name
from types import ModuleType

from django.apps import apps
from django.utils.module_loading import module_has_submodule

from actorjobs._jobs.registry import with_submodules

MODULES = ("jobs", "tasks")
"""The modules of each app that are searched for jobs and tasks."""

_WITHOUT_JOBS = sys.stdlib_module_names | {"actorjobs", "django"}


def discover_modules() -> list[ModuleType]:
    """Return each app's `jobs` and `tasks` modules, and the modules that they import."""
    found = {
        module.__name__: module
        for app in apps.get_app_configs()
        for name in MODULES
        if app.module is not None and module_has_submodule(app.module, name)
        for module in with_submodules(import_module(f"{app.name}.{name}"))
    }
    imported = [name for module in found.values() for name in _list_imports(module)]
    return list((found | {name: sys.modules[name] for name in imported if _may_have_jobs(name)}).values())


def _may_have_jobs(name: str) -> bool:
    return name in sys.modules and name.partition(".")[0] not in _WITHOUT_JOBS


def _list_imports(module: ModuleType) -> Iterator[str]:
    """Yield the dotted names that a module imports unconditionally."""
    try:
        statements = ast.parse(inspect.getsource(module)).body
    except (OSError, TypeError):  # The module is empty or has no source file.
        return
    for statement in statements:
        if isinstance(statement, ast.Import):
            yield from (alias.name for alias in statement.names)
        elif isinstance(statement, ast.ImportFrom):
            source = resolve_name("." * statement.level + (statement.module or ""), module.__package__)
            yield from (source, *(f"{source}.{alias.name}" for alias in statement.names))
