"""The modules that a process loads in order to dispatch."""

from __future__ import annotations

import subprocess
import sys

import pytest

CLIENT = """
import sys
import actorjobs as aj

@aj.job("work")
def work() -> None: ...

with aj.Runtime(store=sys.argv[1], jobs=[work]).client_sync():
    work.dispatch_sync()
print(*sys.modules)
"""


@pytest.mark.long
def test_client_does_not_import_the_worker(sqlite_url: str) -> None:
    modules = subprocess.check_output([sys.executable, "-c", CLIENT, sqlite_url], text=True).split()
    unneeded = {
        "actorjobs._engine.pool",
        "actorjobs._worker.recovery.heartbeat",
        "actorjobs._isolation.parent",
        "sqlalchemy.orm",
    }
    assert not unneeded.intersection(modules)
