"""Find runtimes that were orphaned by rerunning a notebook cell.

Rerunning a cell rebinds its variable to a new runtime, which leaves the user no way to
close the previous runtime.
"""

from __future__ import annotations

import sys
from typing import Any, TypeVar
from weakref import WeakValueDictionary

T = TypeVar("T")

_opened_as = WeakValueDictionary[str, Any]()
"""The most recently opened runtime, by the name of its notebook variable."""


def find_orphaned_runtimes(runtime: T) -> list[T]:
    """Return the unreferenced runtimes that this runtime's variable used to hold.

    The result is empty outside IPython.
    """
    shell = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    if shell is None:
        return []
    # IPython stores cell outputs under names with a leading underscore.
    variables: dict[str, Any] = {name: value for name, value in shell.user_ns.items() if not name.startswith("_")}
    names = [name for name, value in variables.items() if value is runtime]
    previous = [_opened_as[name] for name in names if name in _opened_as]
    _opened_as.update(dict.fromkeys(names, runtime))
    return [candidate for candidate in previous if not any(value is candidate for value in variables.values())]
