"""In a notebook, a cell that is run again makes a new runtime, and nobody can reach the old one to close it."""

from __future__ import annotations

import sys
from typing import Any, TypeVar
from weakref import WeakValueDictionary

T = TypeVar("T")

_opened_as = WeakValueDictionary[str, Any]()
"""What each variable of the notebook held when that was opened."""


def replaced_by(runtime: T) -> list[T]:
    """The runtimes that were opened under the same variable as this one, and have no variable any more. Empty outside
    of IPython."""
    shell = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    if shell is None:
        return []
    # Names with an underscore are the outputs of cells.
    variables: dict[str, Any] = {name: value for name, value in shell.user_ns.items() if not name.startswith("_")}
    names = [name for name, value in variables.items() if value is runtime]
    before = [_opened_as[name] for name in names if name in _opened_as]
    _opened_as.update(dict.fromkeys(names, runtime))
    return [old for old in before if not any(value is old for value in variables.values())]
