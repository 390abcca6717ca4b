"""Import modules on first use, or all at once in a worker.

A process imports only what it uses. A `Producer` never imports the store, aio-pika
loads only with a broker URL, and the OpenTelemetry SDK only with an exporter or a
metric reader. Workers and servers instead call `preload` before they fork or take work.
`tests/runtime/test_imports.py` checks both rules.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from functools import cache
from importlib import import_module
from operator import attrgetter
from pkgutil import iter_modules
from threading import RLock
from typing import Any

HANDLER_MODULES = ("_codec", "_jobs", "_model", "_support", "events", "telemetry", "types")
"""The modules that a handler may need, even in a child process."""
CLIENT_MODULES = (*HANDLER_MODULES, "_admin", "_brokers", "_runtime", "_store", "_worker.durable")
WORKER_MODULES = (*CLIENT_MODULES, "_engine", "_worker")

# These packages have optional dependencies. Opening a runtime imports what it needs.
_RABBITMQ = "_brokers.rabbitmq"
_BACKENDS = "_store.backends"

_locks: dict[int, RLock] = {}
"""The lock of each process by PID, because a fork may inherit a lock that is held.

Without it, Python raises a deadlock error if one thread imports a package while another
imports a submodule that the package's `__init__.py` needs.
"""


def export_lazily(
    package: str, names_by_module: Mapping[str, str]
) -> tuple[Callable[[str], object], Callable[[], list[str]]]:
    """Build the hooks that import a package's names on first use (PEP 562).

    Args:
        package: The name of the package.
        names_by_module: The space-separated names that each submodule provides. A
            public submodule also becomes an attribute of the package.

    Returns:
        The package's `__getattr__` and `__dir__`.
    """
    namespace = vars(sys.modules[package])
    sources = {name: module for module, names in names_by_module.items() for name in names.split()}
    submodules = {module for module in names_by_module if not module.startswith("_")}

    def get_attribute(name: str) -> object:
        if name in submodules:
            return import_module(f"{package}.{name}")
        if name not in sources:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        with _locks.setdefault(os.getpid(), RLock()):
            module = import_module(f"{package}.{sources[name]}")
        return namespace.setdefault(name, getattr(module, name))

    return get_attribute, lambda: sorted({*namespace, *sources, *submodules})


@cache
def preload(*names: str) -> None:
    """Import these modules of actorjobs and their submodules, except for the drivers.

    A later import would block the event loop, would be repeated in every fork, and
    could load the files of another release during a deploy.
    """
    for name in names:
        if name == _RABBITMQ:
            continue
        path = getattr(import_module(f"actorjobs.{name}"), "__path__", ())
        submodules = iter_modules(path, f"{name}.")
        if name == _BACKENDS:
            # Opening a store does not import these statements, and they need no driver.
            preload(*(f"{backend.name}.limits" for backend in submodules if backend.ispkg))
        else:
            preload(*(module.name for module in submodules))


def import_object(name: str) -> Any:
    """Import the object named `module:qualname`.

    Returns:
        The object.

    Raises:
        ImportError: The module cannot be imported.
        AttributeError: The module has no such object.
    """
    module, _, path = name.partition(":")
    return attrgetter(path)(import_module(module))
