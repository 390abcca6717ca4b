"""Name functions and classes so that another process can import them.

This also works for objects that are defined in the main script.
"""

from __future__ import annotations

import importlib.util
import os
import sys
from contextlib import suppress
from types import CodeType, ModuleType
from typing import Any, cast

from actorjobs._imports import import_object
from actorjobs.errors import InvalidOption


def require_import_name(target: Any, message: str) -> str:
    """Return the object's `module:qualname`, or raise `InvalidOption` with the message."""
    name = f"{getattr(target, '__module__', None)}:{getattr(target, '__qualname__', None)}"
    with suppress(ImportError, AttributeError, ValueError):
        if import_object(name) == target:
            return name
    raise InvalidOption(message)


def locate_main_script() -> dict[str, str]:
    """Return the main module's name (with `python -m`) or else its path.

    Raises:
        InvalidOption: The main module has neither a name nor a file.
    """
    main = sys.modules["__main__"]
    spec = getattr(main, "__spec__", None)
    if spec is not None:
        return {"module": str(spec.name)}
    path = getattr(main, "__file__", None)
    if path is None or not os.path.exists(path):
        raise InvalidOption(
            "A child process must import the main module, but the main module has no file. Move the jobs to a module."
        )
    return {"path": os.path.abspath(path)}


def load_main(script: dict[str, str]) -> None:
    """Import the worker's main script as `__mp_main__`.

    The different name keeps code under `if __name__ == "__main__":` from running.
    """
    module = ModuleType("__mp_main__")
    del module.__spec__  # From Python 3.15, tracebacks warn if `__spec__` is `None`.
    code = _compile_module(script["module"], module) if "module" in script else _compile_file(script["path"], module)
    # Register both names, because annotations and "__main__:handler" are resolved later.
    sys.modules["__main__"] = module
    sys.modules["__mp_main__"] = module
    exec(code, vars(module))


def _compile_module(name: str, module: ModuleType) -> CodeType:
    spec = importlib.util.find_spec(name)
    if spec is None or spec.loader is None:
        raise ImportError(f"No module named {name!r}", name=name)
    module.__package__ = spec.parent
    module.__file__ = spec.origin
    return cast("CodeType", cast("Any", spec.loader).get_code(name))


def _compile_file(path: str, module: ModuleType) -> CodeType:
    module.__file__ = path
    with open(path, "rb") as file:
        return compile(file.read(), path, "exec", dont_inherit=True)
