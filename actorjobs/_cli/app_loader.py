"""Loads the application's runtime, which is given as `module:attribute`."""

from __future__ import annotations

import importlib
import sys
import traceback
from pathlib import Path
from typing import TypeVar

from actorjobs._runtime import Runtime
from actorjobs.config import load_settings
from actorjobs.errors import InvalidOption

T = TypeVar("T")

HOW = "write it as module:attribute, like myapp.jobs:runtime"


def load_app(app: str | None) -> Runtime:
    """The runtime that `app`, `ACTORJOBS_APP` or `[tool.actorjobs] app` names; `InvalidOption` if there is none."""
    name = app or load_settings().app
    if not name:
        raise InvalidOption(f"which runtime? Name it ({HOW}), or set ACTORJOBS_APP or [tool.actorjobs] app")
    return load_object(name, Runtime)


def load_object(name: str, kind: type[T]) -> T:
    """The object of this type at `module:attribute`; `InvalidOption` if there is none."""
    module_name, colon, attribute = name.partition(":")
    if "/" in module_name or module_name.endswith(".py") or not (module_name and colon and attribute):
        raise InvalidOption(f"{name!r} does not name an object in a module: {HOW}")
    add_cwd_to_path()
    try:
        value: object = importlib.import_module(module_name)
    except Exception as error:
        raise import_failed(module_name, error) from error
    for part in attribute.split("."):
        if not hasattr(value, part):
            raise InvalidOption(f"module {module_name!r} has no {attribute!r}: {HOW}")
        value = getattr(value, part)
    if not isinstance(value, kind):
        raise InvalidOption(f"{name} is of type {type(value).__name__}, not {kind.__name__}: {HOW}")
    return value


def load_app_if_any(app: str | None) -> Runtime:
    """The same; a runtime without jobs on the configured store if no application is named."""
    return load_app(app) if app or load_settings().app else Runtime()


def get_service_name(app: str | None) -> str:
    """The name of the application in telemetry, unless the environment gives one: its top-level package."""
    return (app or load_settings().app or "actorjobs").partition(":")[0].partition(".")[0]


def add_cwd_to_path() -> None:
    """Let modules in the current folder be imported."""
    if (folder := str(Path.cwd())) not in sys.path:
        sys.path.insert(0, folder)


def import_failed(name: str, error: Exception) -> InvalidOption:
    """What to tell of an error that was raised when the module `name` was imported."""
    missing = error.name if isinstance(error, ModuleNotFoundError) else None
    if missing is not None and (name == missing or name.startswith(f"{missing}.")):
        return InvalidOption(f"there is no module {name!r} here: {HOW}")
    frames = [one for one in traceback.extract_tb(error.__traceback__) if not one.filename.startswith("<")]
    at = next((one for one in reversed(frames) if Path.cwd() in Path(one.filename).parents), frames[-1])
    where = "" if isinstance(error, SyntaxError) else f" ({at.filename}, line {at.lineno})"
    return InvalidOption(f"importing {name!r} failed: {type(error).__name__}: {error}{where}")
