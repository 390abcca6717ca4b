"""Import modules on first use, or all at once in a worker."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from threading import RLock

_lock = RLock()
"""Python raises a deadlock error if one thread imports a package while another imports a
submodule that the package's `__init__.py` needs."""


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
        with _lock:
            module = import_module(f"{package}.{sources[name]}")
        return namespace.setdefault(name, getattr(module, name))

    return get_attribute, lambda: sorted({*namespace, *sources, *submodules})
