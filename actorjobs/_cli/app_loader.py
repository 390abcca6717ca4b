"""Load the application's runtime from a `module:attribute` path."""

from __future__ import annotations

import importlib
import sys
import traceback
from pathlib import Path
from typing import TypeVar

from actorjobs._cli.store_options import get_store_option
from actorjobs._runtime.runtime import Runtime
from actorjobs._support.project import find_project
from actorjobs.config import load_settings
from actorjobs.errors import InvalidOption
from actorjobs.telemetry.logs import enable_loggers

T = TypeVar("T")

FORMAT_HINT = "Use the form module:attribute, such as myapp.jobs:runtime."


def load_app(app: str | None) -> Runtime:
    """Load the runtime named by `app`, `ACTORJOBS_APP`, or `[tool.actorjobs] app`.

    Raises:
        InvalidOption: No runtime is configured, or it cannot be imported.
    """
    name = app or load_settings().app
    if not name:
        raise InvalidOption(
            "No application specified. Pass it on the command line, set ACTORJOBS_APP, "
            f"or set `app` under [tool.actorjobs] in pyproject.toml. {FORMAT_HINT}"
        )
    project = find_project()
    if project is not None and project.is_above and project.table.get("app") == name:
        add_cwd_to_path()
        sys.path.insert(0, str(project.file.parent.resolve()))  # The table names a module of its own project.
    runtime = load_object(name, Runtime)
    if store := get_store_option():
        runtime._setting_overrides["store_url"] = store  # pyright: ignore[reportPrivateUsage]
    return runtime


def load_object(name: str, kind: type[T]) -> T:
    """Import the object at `module:attribute` and check that it is a `kind`.

    Raises:
        InvalidOption: The object cannot be imported or has the wrong type.
    """
    module_name, colon, attribute = name.partition(":")
    if "/" in module_name or module_name.endswith(".py") or not (module_name and colon and attribute):
        raise InvalidOption(f"Invalid import path {name!r}. {FORMAT_HINT}")
    add_cwd_to_path()
    try:
        value: object = importlib.import_module(module_name)
    except Exception as error:
        raise import_failed(module_name, error) from error
    enable_loggers()
    for part in attribute.split("."):
        if not hasattr(value, part):
            raise InvalidOption(f"Module {module_name!r} has no attribute {attribute!r}. {FORMAT_HINT}")
        value = getattr(value, part)
    if not isinstance(value, kind):
        raise InvalidOption(f"Expected {name} to be a {kind.__name__}, got {type(value).__name__}. {FORMAT_HINT}")
    return value


def load_app_if_any(app: str | None) -> Runtime:
    """Load the configured runtime, falling back to a runtime without jobs."""
    return load_app(app) if app or load_settings().app else Runtime()


def get_service_name(app: str | None) -> str:
    """Return the default telemetry service name, which is the top-level package."""
    return (app or load_settings().app or "actorjobs").partition(":")[0].partition(".")[0]


def add_cwd_to_path() -> None:
    """Make modules in the current directory importable."""
    directory = str(Path.cwd())
    if directory not in sys.path:
        sys.path.insert(0, directory)


def import_failed(name: str, error: Exception) -> InvalidOption:
    """Convert an exception from importing the module `name` into a one-line error."""
    missing = error.name if isinstance(error, ModuleNotFoundError) else None
    if missing is not None and (name == missing or name.startswith(f"{missing}.")):
        return InvalidOption(f"Module {name!r} was not found. {FORMAT_HINT}")
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if not frame.filename.startswith("<")]
    origin = next((frame for frame in reversed(frames) if Path.cwd() in Path(frame.filename).parents), frames[-1])
    location = "" if isinstance(error, SyntaxError) else f" ({origin.filename}, line {origin.lineno})"
    return InvalidOption(f"Failed to import {name!r}: {type(error).__name__}: {error}{location}")
