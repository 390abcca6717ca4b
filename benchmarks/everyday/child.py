"""The entry point of every measured process that has no command of its own.

    python -m benchmarks.everyday.child ADAPTER

It calls the function that `SETTINGS.command` names in that module.
"""

from __future__ import annotations

import sys
from collections.abc import Coroutine
from importlib import import_module

from benchmarks.everyday.application import SETTINGS, serve_django, set_up_django


def main(adapter: str) -> None:
    if SETTINGS.command == "bare_django":  # The baseline for memory, which never imports the system.
        set_up_django()
        serve_django(lambda number: None)
        return
    result = getattr(import_module(adapter), SETTINGS.command)()
    if isinstance(result, Coroutine):
        # `actorjobs worker` uses uvloop, so the other asyncio workers do too.
        import_module("uvloop" if SETTINGS.command == "work" else "asyncio").run(result)


if __name__ == "__main__":
    main(sys.argv[1])
