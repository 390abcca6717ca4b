"""`scripts/services` never runs two servers on the same data."""

from __future__ import annotations

import asyncio
import os
import subprocess
import tempfile
from pathlib import Path

import psutil
import pytest

from tests.support import ROOT
from tests.support.waiting import until

SLOW_SERVER = '#!/bin/sh\necho $$ >>"$(dirname "$0")/started"\nexec sleep 600\n'
"""A server that has neither opened its port nor written its PID file yet."""


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.slow
def test_server_that_is_still_starting_is_stopped_before_the_next() -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o777)  # For root, the server runs as another user.
        program = directory / "valkey-server"
        program.write_text(SLOW_SERVER, encoding="utf-8")
        program.chmod(0o755)
        env = {"PATH": f"{directory}:{os.environ['PATH']}", "ACTORJOBS_SERVICES_DIR": str(directory / "state")}

        def list_started() -> list[int]:
            return [int(pid) for path in directory.glob("started") for pid in path.read_text().split()]

        try:
            for count in (1, 2):
                with subprocess.Popen([ROOT / "scripts/services", "up", "valkey"], env=env) as script:
                    asyncio.run(until(lambda count=count: len(list_started()) == count))
                    script.kill()
            assert list(map(is_running, list_started())) == [False, True]
        finally:
            subprocess.run([ROOT / "scripts/services", "down", "valkey"], env=env, check=True)
        assert not any(map(is_running, list_started()))
