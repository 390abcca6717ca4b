"""Close runtimes that were orphaned by rerunning a notebook cell.

Rerunning a cell rebinds its variable to a new runtime, which leaves the user no way to
close the previous runtime.
"""

from __future__ import annotations

import asyncio
import sys
from typing import Any
from weakref import WeakValueDictionary

_opened_as = WeakValueDictionary[str, Any]()
"""The most recently opened runtime, by the name of its notebook variable."""


async def close_orphaned_runtimes(runtime: object) -> None:
    """In IPython, close the unreferenced runtimes that this runtime's variable used to hold."""
    shell = sys.modules["IPython"].get_ipython() if "IPython" in sys.modules else None
    if shell is None:
        return
    # IPython stores cell outputs under names with a leading underscore.
    variables: dict[str, Any] = {name: value for name, value in shell.user_ns.items() if not name.startswith("_")}
    names = [name for name, value in variables.items() if value is runtime]
    previous = [_opened_as[name] for name in names if name in _opened_as]
    _opened_as.update(dict.fromkeys(names, runtime))
    for candidate in previous:
        session = candidate._opened
        is_referenced = any(value is candidate for value in variables.values())
        if not is_referenced and session is not None and session.loop is asyncio.get_running_loop():
            await candidate.close()
