"""`scripts/services` never runs two servers on the same data."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.support import ROOT
from tests.support.waiting import until

pytestmark = pytest.mark.slow

SLOW_PROGRAM = '#!/bin/sh\necho $$ >>"$(dirname "$0")/started"\nexec sleep 600\n'
"""A program that has neither opened its port nor written its PID file yet."""


class Services:
    """The script, with its own state and with slow programs in place of the servers."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.chmod(0o777)  # For root, a server runs as another user.
        for name in ("valkey-server", "victoria-metrics", "mariadbd", "mariadb-install-db"):
            (directory / name).write_text(SLOW_PROGRAM, encoding="utf-8")
            (directory / name).chmod(0o755)
        self.env = {"PATH": f"{directory}:{os.environ['PATH']}", "ACTORJOBS_SERVICES_DIR": str(directory / "state")}

    def list_started(self) -> list[int]:
        return [int(pid) for path in self.directory.glob("started") for pid in path.read_text().split()]

    def interrupt_up(self, name: str) -> None:
        """Kill `up` once it has started a program."""
        count = len(self.list_started())
        env = self.env | {"ACTORJOBS_INSIDE": name}  # Use the programs on PATH.
        with subprocess.Popen([ROOT / "scripts/services", "up", name], env=env) as script:
            asyncio.run(until(lambda: len(self.list_started()) > count))
            script.kill()

    def is_locked(self) -> bool:
        return subprocess.call(["flock", "--nonblock", self.directory / "state/lock", "true"]) != 0


@pytest.fixture
def services() -> Iterator[Services]:
    with tempfile.TemporaryDirectory() as name:
        services = Services(Path(name))
        yield services
        for pid in filter(is_running, services.list_started()):
            psutil.Process(pid).kill()


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.parametrize("name", ["valkey", "victoriametrics"])
def test_server_that_is_still_starting_is_stopped_before_the_next(services: Services, name: str) -> None:
    services.interrupt_up(name)
    services.interrupt_up(name)
    assert list(map(is_running, services.list_started())) == [False, True]
    subprocess.run([ROOT / "scripts/services", "down", name], env=services.env, check=True)
    assert not any(map(is_running, services.list_started()))


@pytest.mark.skipif(shutil.which("flock") is None, reason="needs flock")
def test_program_that_is_still_creating_the_data_holds_the_lock(services: Services) -> None:
    services.interrupt_up("mariadb")
    assert services.is_locked()
    [pid] = services.list_started()
    psutil.Process(pid).kill()
    asyncio.run(until(lambda: not services.is_locked()))
