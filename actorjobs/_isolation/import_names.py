"""Names functions and classes so that another process can import them, also from the main script."""

from __future__ import annotations

import importlib
import importlib.util
import os
import sys
from types import CodeType, ModuleType
from typing import Any, cast

from actorjobs.errors import InvalidOption


def find(name: str) -> Any:
    """The object with the name `module:qualname`. `ImportError`, `AttributeError`."""
    module, _, path = name.partition(":")
    value: Any = importlib.import_module(module)
    for part in path.split("."):
        value = getattr(value, part)
    return value


def get_import_name(thing: Any) -> str | None:
    """The name `module:qualname`. None if importing it does not give this very object."""
    name = f"{getattr(thing, '__module__', None)}:{getattr(thing, '__qualname__', None)}"
    try:
        return name if find(name) == thing else None
    except (ImportError, AttributeError, ValueError):
        return None


def main_script() -> dict[str, str]:
    """How to import this process's main module: by its name (`python -m`) or its path. `InvalidOption` if it has
    neither."""
    main = sys.modules["__main__"]
    spec = getattr(main, "__spec__", None)
    if spec is not None:
        return {"module": str(spec.name)}
    path = getattr(main, "__file__", None)
    if path is None or not os.path.exists(path):
        raise InvalidOption(
            "a child process has to import the main module, and this one has no file: put the jobs into a module"
        )
    return {"path": os.path.abspath(path)}


def load_main(script: dict[str, str]) -> None:
    """Import the worker's main script as `__mp_main__`, so that code behind `if __name__ == "__main__":` does not
    run."""
    module = ModuleType("__mp_main__")
    del module.__spec__  # it is None, of which tracebacks warn from Python 3.15 on
    code = _code_of_module(script["module"], module) if "module" in script else _code_of_file(script["path"], module)
    # both names, because annotations and "__main__:handler" are looked up later
    sys.modules["__main__"] = sys.modules["__mp_main__"] = module
    exec(code, vars(module))


def _code_of_module(name: str, module: ModuleType) -> CodeType:
    spec = importlib.util.find_spec(name)
    if spec is None or spec.loader is None:
        raise ImportError(f"no module named {name!r}", name=name)
    module.__package__, module.__file__ = spec.parent, spec.origin
    return cast("CodeType", cast("Any", spec.loader).get_code(name))


def _code_of_file(path: str, module: ModuleType) -> CodeType:
    module.__file__ = path
    with open(path, "rb") as file:
        return compile(file.read(), path, "exec", dont_inherit=True)
