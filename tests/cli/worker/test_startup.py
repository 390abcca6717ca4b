"""A worker whose startup is slow, fails, or is stopped."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.cli.conftest import Cli, Shell, wait_until_stopping
from tests.cli.test_cli import get_health_status, wait_for
from tests.support.ports import free_port
from tests.support.processes import children_of, is_alive

pytestmark = pytest.mark.slow

APP = """
import asyncio, ctypes, os
from contextlib import asynccontextmanager
import actorjobs as aj

def record(event):
    with open("events", "a") as file:
        print(event, file=file)

class Mailer(aj.Actor):
    async def on_start(self):
        record("actor started")

@aj.job("mail", queue="mail")
async def mail() -> None:
    record("performed")

@asynccontextmanager
async def services():
    record("waiting")
    try:
        while not os.path.exists("ready"):
            if os.environ.get("BLOCK"):
                ctypes.CDLL(None).system(b"sleep 600")  # Python's signal handlers do not run during this call.
            await asyncio.sleep(0.01)
    except asyncio.CancelledError:
        record("canceled")
        raise
    if os.environ.get("FAIL"):
        raise ConnectionError("The service is down")
    yield
    await asyncio.sleep(0)
    record("exited")

runtime = aj.Runtime(jobs=[mail], queues={"mail": aj.Queue(1, actor=Mailer)}, context=services)
"""

IMPORTING_APP = """
import os, signal, time

if os.fork() == 0:
    print(repr(signal.getsignal(signal.SIGTERM)), flush=True)
    os._exit(0)
time.sleep(600)
"""

THREADED_APP = """
import asyncio, os, sys, threading
from contextlib import asynccontextmanager
import actorjobs as aj

def start_thread():
    threading.Thread(target=threading.Event().wait).start()

def block_executor():
    asyncio.get_running_loop().run_in_executor(None, threading.Event().wait)

def fail():
    raise ConnectionError("The service is down")

@aj.job("mail")
async def mail() -> None: ...

@asynccontextmanager
async def services():
    exec(os.environ.get("IN_CONTEXT", ""))
    yield

exec(os.environ.get("ON_IMPORT", "start_thread()"))
runtime = aj.Runtime(jobs=[mail], context=services)
"""

MODEL_APP = """
import asyncio, os, pathlib
import actorjobs as aj

class Model(aj.Actor):
    async def on_start(self):
        pathlib.Path("loading").touch()
        while not os.path.exists("loaded"):
            await asyncio.sleep(0.01)

@aj.job("embed", queue="models")
async def embed() -> None: ...

@aj.job("mail", queue="mail")
async def mail() -> None: ...

runtime = aj.Runtime(jobs=[embed, mail], queues={"models": aj.Queue(1, actor=Model)})
"""

AS_PID_1 = ("unshare", "--map-root-user", "--pid", "--kill-child")


@pytest.fixture
def events(shell: Shell, empty_store: None) -> Path:
    """Write the application, and return the file in which it records its events."""
    (shell.directory / "shop.py").write_text(APP)
    path = shell.directory / "events"
    path.touch()
    return path


def test_pid_1_exits_on_sigterm_during_imports(shell: Shell) -> None:
    if shutil.which("unshare") is None or subprocess.run([*AS_PID_1, "true"], check=False).returncode:
        pytest.skip("This user cannot create a PID namespace.")
    (shell.directory / "shop.py").write_text(IMPORTING_APP)
    command = [*AS_PID_1, *shell.command("worker")]
    with subprocess.Popen(
        command, cwd=shell.directory, env=shell.environment, stdout=subprocess.PIPE, text=True
    ) as unshare:
        try:
            assert unshare.stdout is not None
            assert unshare.stdout.readline().strip() == repr(signal.SIG_DFL)  # A fork does not inherit the handler.
            [worker] = children_of(unshare.pid)
            os.kill(worker, signal.SIGTERM)
            assert unshare.wait(60) == 128 + signal.SIGTERM
        finally:
            unshare.kill()


def test_context_that_is_ready_within_the_grace_period_starts_nothing(shell: Shell, cli: Cli, events: Path) -> None:
    run = cli.json("dispatch", "mail", "{}")
    worker = shell.start("worker", ACTORJOBS_GRACE="600")
    wait_for(events.read_text)
    worker.terminate()
    wait_until_stopping(worker)
    (shell.directory / "ready").touch()
    assert worker.wait(60) == 0
    assert events.read_text().splitlines() == ["waiting", "exited"]
    assert cli.json("runs", "show", run["id"])["run"]["attempt"] == 0


@pytest.mark.parametrize("processes", [1, 2])
def test_waiting_context_is_canceled_after_the_grace_period(shell: Shell, events: Path, processes: int) -> None:
    worker = shell.start("worker", f"--processes={processes}", ACTORJOBS_GRACE="0.1")
    wait_for(lambda: events.read_text().count("waiting") == processes)
    worker.terminate()
    assert worker.wait(60) == 0
    assert events.read_text().count("canceled") == processes


def test_second_signal_cancels_a_waiting_context(shell: Shell, events: Path) -> None:
    worker = shell.start("worker", ACTORJOBS_GRACE="600")
    wait_for(events.read_text)
    worker.terminate()
    wait_until_stopping(worker)
    worker.terminate()
    assert worker.wait(60) == 3
    assert events.read_text().splitlines() == ["waiting", "canceled"]


def test_time_limit_does_not_hide_a_failed_startup(shell: Shell, events: Path) -> None:
    worker = shell.start("worker", "--burst", "--time-limit=1", ACTORJOBS_GRACE="0", FAIL="1")
    assert worker.stdout is not None
    assert any("Time limit reached" in line for line in worker.stdout)
    (shell.directory / "ready").touch()
    assert worker.wait(60) == 1


def test_blocking_context_does_not_prevent_the_exit(shell: Shell, events: Path) -> None:
    worker = shell.start("worker", ACTORJOBS_GRACE="0.1", BLOCK="1")
    wait_for(lambda: events.read_text() and children_of(worker.pid))
    worker.terminate()
    assert worker.wait(60) == 3


@pytest.mark.parametrize("block", ["", "1"], ids=["waiting", "blocking"])
def test_starting_workers_exit_if_their_supervisor_is_killed(shell: Shell, events: Path, block: str) -> None:
    supervisor = shell.start("worker", "--processes=2", ACTORJOBS_GRACE="0.1", BLOCK=block)
    wait_for(lambda: events.read_text().count("waiting") == 2)
    workers = children_of(supervisor.pid)
    assert len(workers) == 2
    supervisor.kill()
    wait_for(lambda: not any(map(is_alive, workers)))


@pytest.mark.usefixtures("empty_store")
def test_worker_is_ready_once_each_pool_has_an_actor_even_if_paused(shell: Shell, cli: Cli) -> None:
    (shell.directory / "shop.py").write_text(MODEL_APP)
    assert cli("queues", "pause", "models")[0] == 0
    port = free_port()
    worker = shell.start("worker", f"--health-port={port}")
    assert worker.stdout is not None
    assert any("Worker started" in line for line in worker.stdout)
    wait_for((shell.directory / "loading").exists)
    assert (get_health_status(port, "/live"), get_health_status(port, "/ready")) == (200, 503)
    (shell.directory / "loaded").touch()
    wait_for(lambda: get_health_status(port, "/ready") == 200)


@pytest.mark.usefixtures("empty_store")
class TestExitDespiteThreads:
    @pytest.fixture(autouse=True)
    def application(self, shell: Shell) -> None:
        (shell.directory / "shop.py").write_text(THREADED_APP)

    @pytest.mark.parametrize(
        ("variables", "status", "message"),
        [
            ({"ON_IMPORT": "start_thread(); fail()"}, 2, "actorjobs: Failed to import 'shop'"),
            ({"ON_IMPORT": "start_thread(); sys.exit('No license')"}, 1, "No license"),
            ({"ON_IMPORT": "start_thread(); raise KeyboardInterrupt"}, 130, None),
            ({"ACTORJOBS_GRACE": "soon"}, 2, "ACTORJOBS_GRACE"),
            ({"ACTORJOBS_STORE_URL": "sqlite:///shop.py"}, 1, "actorjobs: "),
            ({"IN_CONTEXT": "fail()"}, 1, "ConnectionError: The service is down"),
            ({"IN_CONTEXT": "sys.exit(7)"}, 7, None),
            ({"IN_CONTEXT": "block_executor(); fail()"}, 1, "ConnectionError: The service is down"),
            ({"IN_CONTEXT": "block_executor(); sys.exit(7)"}, 7, None),
            ({"IN_CONTEXT": "block_executor(); aj.Queue(0)"}, 2, "actorjobs: Expected concurrency"),
        ],
        ids=str,
    )
    def test_failed_startup_has_its_usual_message_and_status(
        self, shell: Shell, variables: dict[str, Any], status: int, message: str | None
    ) -> None:
        result = shell("worker", **variables)
        assert result.returncode == status, result.stderr
        assert message is None or result.stderr.count(message) == 1

    def test_supervisor_restarts_a_failed_process_and_stops(self, shell: Shell) -> None:
        supervisor = shell.start("worker", "--processes=2", ON_IMPORT="", IN_CONTEXT="start_thread(); fail()")
        assert supervisor.stdout is not None
        assert any("died (status 1); restarting" in line for line in supervisor.stdout)
        supervisor.terminate()
        supervisor.communicate(timeout=60)

    def test_supervisor_exits_although_it_has_a_thread(self, shell: Shell) -> None:
        assert shell("worker", "--processes=2", IN_CONTEXT="aj.Queue(0)").returncode == 2

    def test_reloader_sees_the_failure(self, shell: Shell) -> None:
        reloader = shell.start("worker", "--reload", IN_CONTEXT="fail()")
        assert reloader.stdout is not None
        assert any("Worker exited with status 1" in line for line in reloader.stdout)
