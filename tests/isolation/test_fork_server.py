"""The fork server, tested through real workers in their own processes."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

import actorjobs as aj
from actorjobs._isolation.lifeline import Lifeline
from actorjobs._isolation.parent import fork_server
from actorjobs._support import platform
from tests.conftest import MakeRuntime
from tests.isolation import isolated_jobs
from tests.support.ports import free_port
from tests.support.processes import children_of, is_alive
from tests.support.waiting import TIMEOUT_SECONDS, until

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="forking requires Linux")]

WORKER = ("-m", "actorjobs", "worker", "shop:runtime")
COMMANDS = {
    "worker": WORKER,
    "supervisor": (*WORKER, "--max-memory", "10000"),
    "reload": (*WORKER, "--reload"),
    "embedded": ("shop.py",),
}
both_servers = pytest.mark.parametrize("mode", ["worker", "embedded"])


def declare(name: str) -> Any:
    """Declare one of the application's jobs for dispatching, without importing it."""

    def handler(action: str) -> dict[str, Any]:
        raise NotImplementedError

    return aj.job(f"fork:{name}", retry=aj.Retry(attempts=1))(handler)


reused, fresh, spawned, limited = JOBS = [declare(name) for name in ("reused", "fresh", "spawned", "limited")]


class App:
    """A process that runs `forked_app`, and a client for its store."""

    def __init__(self, directory: Path, runtime: aj.Runtime) -> None:
        self.directory = directory
        self.runtime = runtime
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, mode: str, *arguments: str, at_import: str = "", **variables: str) -> int:
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
        environment |= {"ACTORJOBS_STORE_URL": self.runtime.settings.store_url, "AT_IMPORT": at_import, **variables}
        with (self.directory / "output").open("ab") as output:
            command = [sys.executable, *COMMANDS[mode], *arguments]
            process = subprocess.Popen(command, cwd=self.directory, env=environment, stdout=output, stderr=output)
        self.processes.append(process)
        return process.pid

    async def stop(self) -> None:
        [process] = self.processes
        process.terminate()
        await until(lambda: process.poll() is not None)
        assert process.returncode == 0, self.lines("output")

    async def call(self, job: Any, action: str = "") -> dict[str, Any]:
        result: dict[str, Any] = await (await job.dispatch(action)).result(timeout=TIMEOUT_SECONDS)
        return result

    async def hold(self, action: str = "hold") -> tuple[aj.RunHandle[Any], int, int]:
        """Start a run, and return it with the IDs of its child and a subprocess."""
        handle = await reused.dispatch(action)
        await until(lambda: any(self.directory.glob("*.running")))
        [marker] = self.directory.glob("*.running")
        marker.unlink()
        child, sleeper = map(int, marker.stem.split("-"))
        return handle, child, sleeper

    async def error(self, handle: aj.RunHandle[Any]) -> str:
        [error] = (await self.runtime.runs.wait(handle.id, timeout=TIMEOUT_SECONDS)).errors
        return f"{error.name}: {error.message}"

    def touch(self, name: str) -> None:
        (self.directory / name).touch()

    def lines(self, name: str, containing: str = "") -> list[str]:
        path = self.directory / name
        return [line for line in path.read_text().splitlines() if containing in line] if path.exists() else []

    def pids(self, name: str) -> list[int]:
        return [int(line) for line in self.lines(name)]


@pytest.fixture
async def app(tmp_path: Path, sqlite_url: str) -> AsyncIterator[App]:
    directory = tmp_path / "app"
    directory.mkdir()
    shutil.copy(Path(__file__).with_name("forked_app.py"), directory / "shop.py")
    async with aj.Runtime(store=sqlite_url, jobs=JOBS).client() as runtime:
        app = App(directory, runtime)
        yield app
    children = [child for process in app.processes for child in children_of(process.pid)]
    for process in app.processes:
        process.kill()
        process.wait()
    # A supervisor's workers would otherwise write to the store while it is being deleted.
    for child in children:
        with suppress(ProcessLookupError):
            os.kill(child, signal.SIGKILL)
    await until(lambda: not any(map(is_alive, children)))


def parent_of(pid: int) -> int:
    return psutil.Process(pid).ppid()


def descriptors_of(pid: int) -> set[str]:
    return {os.path.realpath(path).rpartition("/fd/")[2] for path in Path(f"/proc/{pid}/fd").iterdir()}


async def exited(*pids: int) -> None:
    await until(lambda: not any(map(is_alive, pids)))


# Sharing and inheritance


@pytest.mark.parametrize("mode", COMMANDS)
async def test_children_share_one_import_and_start_clean(app: App, mode: str) -> None:
    app.start(mode)
    children = [await app.call(fresh) for _ in range(3)]
    [server] = {child["parent"] for child in children}
    assert len({child["pid"] for child in children}) == 3
    # An embedded runtime's server imports the application. Otherwise, the worker's import is shared.
    assert app.pids("imports")[1:] == ([server] if mode == "embedded" else [])
    for child in children:
        assert (child["earlier_runs"], child["is_runtime_open"], child["is_frozen"]) == ([], False, True)
        assert (child["blocked_signals"], child["has_handlers"]) == ([], [True, False])
        assert child["read"] == "An application"  # No sibling has moved the offset.
    assert len({value for child in children for value in child["random"]}) == 6
    await app.stop()
    assert not is_alive(server)
    assert not app.lines("output", "WARNING")


@both_servers
async def test_buffers_logs_and_exit_handlers_are_not_duplicated(app: App, mode: str) -> None:
    app.start(mode)
    first = await app.call(fresh, "write")
    await exited(first["pid"])
    second = await app.call(reused, "write")
    assert second["has_temporary_files"]
    await app.stop()
    importers = app.pids("imports")
    assert sorted(app.pids("exits")) == sorted(importers)
    assert app.pids("child-exits") == [first["pid"], second["pid"]]
    assert app.lines("written", "performed") == ["performed"] * 2
    assert app.lines("log") == ["logged"] * 2
    assert app.lines("audit") == ["audited"] * 2
    assert len(app.lines("written", "imported")) == len(importers)
    assert len(app.lines("output", "printed at import")) == len(app.lines("output", "printed by C")) == len(importers)


@pytest.mark.parametrize("mode", ["supervisor", "embedded"])
async def test_child_holds_no_descriptor_of_another_process(app: App, mode: str) -> None:
    top = app.start(mode, *(["--metrics-port", str(free_port())] if mode == "supervisor" else []))
    _, sibling, _ = await app.hold()
    child = await app.call(reused)
    server = child["parent"]
    worker = parent_of(server)
    own = set(child["descriptors"])
    files = {target for target in own if target.startswith("/") and "libffi" not in target}  # It may open itself.
    channels = {target for target in own if target.startswith(("socket:", "pipe:"))}
    assert len(files) == 5, files  # The null device, and the application's four files.
    assert child["is_locked"]  # The sibling's lock on an inherited file excludes this child.
    assert not channels & descriptors_of(sibling)
    assert len(channels & descriptors_of(server)) == 1  # Its status pipe.
    assert len(channels & descriptors_of(worker)) == 2  # Its status pipe and its lifeline.
    if mode == "supervisor":
        assert not channels & descriptors_of(top)


async def test_new_child_gets_the_current_environment(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    job = isolated_jobs.environment
    monkeypatch.setenv("TEST_REMOVED", "1")
    async with make_runtime(job):
        await (await job.dispatch()).result(timeout=TIMEOUT_SECONDS)
        monkeypatch.delenv("TEST_REMOVED")
        monkeypatch.setenv("TEST_ADDED", "é")
        monkeypatch.chdir(tmp_path)
        assert await (await job.dispatch()).result(timeout=TIMEOUT_SECONDS) == [None, "é", str(tmp_path)]


async def test_child_cannot_report_to_systemd(app: App) -> None:
    app.start("worker", NOTIFY_SOCKET="@unused")
    assert (await app.call(fresh))["notify_socket"] is None


async def test_each_supervised_worker_has_its_own_server(app: App) -> None:
    supervisor = app.start("worker", "--processes", "2")
    await until(lambda: len(app.lines("output", "Worker started")) == 2)
    servers = [server for worker in children_of(supervisor) for server in children_of(worker)]
    assert len(servers) == 2
    assert (await app.call(fresh))["parent"] in servers
    assert app.pids("imports") == [supervisor]


@both_servers
async def test_limits_apply_to_the_child_alone(app: App, mode: str) -> None:
    app.start(mode, at_import="while time.process_time() < 3: pass")
    limits = await app.call(limited)
    assert limits["memory"] == 256 * 1024**2
    assert limits["cpu"] <= 3  # The import's CPU time is not counted.


@both_servers
async def test_numpy_is_forked_and_reseeded(app: App, mode: str) -> None:
    app.start(mode, at_import="import numpy.random; numpy.ones((300, 300)) @ numpy.ones((300, 300))")
    children = [await app.call(fresh) for _ in range(2)]
    assert len(app.pids("imports")) == (2 if mode == "embedded" else 1)
    assert [child["product"] for child in children] == [300**3] * 2
    assert children[0]["random"][2] != children[1]["random"][2]


# Spawning


async def test_job_can_request_spawning(app: App) -> None:
    worker = app.start("worker")
    child = await app.call(spawned)
    assert child["parent"] == worker
    assert app.pids("imports") == [worker, child["pid"]]
    assert not app.lines("output", "Spawning")


NATIVE_THREAD = "c = ctypes.CDLL(None); c.pthread_create(ctypes.byref(ctypes.c_ulong()), None, c.pause, None)"
DJANGO_QUERY = """
from django.conf import settings
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "django.db"}})
from django.db import connection
connection.cursor().execute("CREATE TABLE IF NOT EXISTS orders (id int)")
"""
SPAN_PROCESSOR = """
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter
processor = BatchSpanProcessor(ConsoleSpanExporter())
"""
HAZARDS = {
    "starts threads (Otel": SPAN_PROCESSOR,
    "starts threads (1 native)": NATIVE_THREAD,
    "opens a connection or an event loop": "import socket; connection = socket.socket()",
    "opens a SQLite connection": DJANGO_QUERY,
    "opens a pipe to another process": "helper = subprocess.Popen(['cat'], stdin=subprocess.PIPE)",
}


@pytest.mark.parametrize("reason", HAZARDS)
async def test_hazard_falls_back_to_spawning_with_one_warning(app: App, reason: str) -> None:
    worker = app.start("worker", at_import=HAZARDS[reason])
    assert [(await app.call(fresh))["parent"] for _ in range(2)] == [worker] * 2
    assert len(app.pids("imports")) == 4  # The worker, one server, and two children.
    [warning] = app.lines("output", "Spawning child processes because")
    assert reason in warning


async def test_other_platforms_spawn(make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "CAN_FORK", False)
    async with make_runtime(isolated_jobs.recycled):
        pids = [await (await isolated_jobs.recycled.dispatch()).result(timeout=TIMEOUT_SECONDS) for _ in range(3)]
        assert parent_of(pids[-1]) == os.getpid()


def test_gevent_is_a_hazard() -> None:
    """Its event loop would reap the server's children."""
    pytest.importorskip("gevent", reason="Needs gevent. Run: ACTORJOBS_GROUP=full scripts/test tests/isolation")
    code = (
        "from gevent.monkey import patch_all; patch_all(); "
        "from actorjobs._isolation.forking import find_fork_hazard; print(find_fork_hazard())"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True).startswith("gevent has patched")


async def test_hazard_in_the_worker_alone_does_not_prevent_forking(app: App) -> None:
    app.start("worker", at_import=f"if len(open('imports').readlines()) == 1: {NATIVE_THREAD}")
    child = await app.call(fresh)
    assert app.pids("imports")[1:] == [child["parent"]]
    assert not app.lines("output", "Spawning")


async def test_server_that_dies_on_every_fork_is_started_once_per_child(app: App) -> None:
    crash = "if __name__ != '__main__': os.register_at_fork(before=lambda: os._exit(9))"
    worker = app.start("embedded", at_import=crash)
    assert (await app.call(fresh))["parent"] == worker
    await until(lambda: app.lines("output", "The fork server exited unexpectedly with status 9"))
    await app.stop()
    assert len(app.pids("imports")) == 3


# Failures


@both_servers
async def test_children_outlive_their_server(app: App, mode: str) -> None:
    app.start(mode)
    finishing, finishing_child, _ = await app.hold()
    canceled, *canceled_pids = await app.hold("spin")
    crashing, *crashing_pids = await app.hold()
    server = parent_of(finishing_child)
    imports = app.pids("imports")
    os.kill(server, signal.SIGKILL)
    await until(lambda: app.lines("output", "The fork server was killed by SIGKILL"))
    assert app.pids("imports") == imports

    replacement = (await app.call(fresh))["parent"]
    assert app.pids("imports") == [*imports, replacement]

    await canceled.cancel()
    assert (await app.runtime.runs.wait(canceled.id, timeout=TIMEOUT_SECONDS)).state is aj.RunState.CANCELED
    await exited(*canceled_pids)

    os.kill(crashing_pids[0], signal.SIGKILL)
    assert await app.error(crashing) == "ProcessDied: The child process exited unexpectedly with an unknown status."
    await exited(*crashing_pids)

    app.touch("release")
    assert (await finishing.result(timeout=TIMEOUT_SECONDS))["pid"] == finishing_child
    assert (await finishing.run()).attempt == 1
    await app.stop()
    await exited(finishing_child, replacement)


@both_servers
@pytest.mark.parametrize("is_server_dead", [False, True])
async def test_everything_dies_with_the_worker(app: App, mode: str, is_server_dead: bool) -> None:
    worker = app.start(mode)
    _, child, sleeper = await app.hold("spin")
    server = parent_of(child)
    idle = (await app.call(reused))["pid"]
    if is_server_dead:
        os.kill(server, signal.SIGKILL)
        await exited(server)
    os.kill(worker, signal.SIGKILL)
    await exited(server, child, sleeper, idle)


async def test_graceful_shutdown_lets_a_child_finish_although_the_server_is_signaled(app: App) -> None:
    worker = app.start("worker")
    handle, child, sleeper = await app.hold()
    server = parent_of(child)
    os.kill(server, signal.SIGTERM)
    assert (await app.call(fresh))["parent"] == server
    os.kill(worker, signal.SIGTERM)
    await until(lambda: app.lines("output", "Shutting down"))
    app.touch("release")
    assert (await handle.result(timeout=TIMEOUT_SECONDS))["pid"] == child
    await exited(worker, server, child, sleeper)
    assert not app.lines("output", "WARNING")


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("raise ValueError('broken')", "The child process did not start: ValueError: broken"),
        ("os.abort()", "The child process did not start. Its fork server was killed by SIGABRT."),
    ],
)
async def test_failed_import_fails_only_the_waiting_attempt(app: App, code: str, message: str) -> None:
    app.start("embedded", at_import=f"if __name__ != '__main__' and not os.path.exists('fixed'): {code}")
    assert await app.error(await fresh.dispatch("")) == f"ProcessDied: {message}"
    app.touch("fixed")
    child = await app.call(fresh)
    assert app.pids("imports")[2:] == [child["parent"]]


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
async def test_server_that_hangs_on_import_exits_with_its_worker(app: App, number: int) -> None:
    worker = app.start(
        "embedded", at_import="if __name__ != '__main__': ctypes.PyDLL(None).sleep(600)", ACTORJOBS_GRACE="0"
    )
    await fresh.dispatch("")
    await until(lambda: len(app.pids("imports")) == 2)
    os.kill(worker, number)
    await exited(*app.pids("imports"))


async def test_server_that_hangs_on_import_times_out(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fork_server, "START_SECONDS", 0.05)
    monkeypatch.setenv("TEST_HANG_ON_IMPORT", "1")
    before = set(children_of(os.getpid()))
    async with make_runtime(isolated_jobs.pid) as runtime:
        run = await runtime.runs.wait((await isolated_jobs.pid.dispatch()).id, timeout=TIMEOUT_SECONDS)
        assert run.errors[0].message.endswith("Its fork server did not import the application within 0.05 s.")
        assert set(children_of(os.getpid())) <= before


# The lifeline

ATTACH = "import sys, time; from actorjobs._isolation.lifeline import attach; attach(int(sys.argv[1])); time.sleep(600)"


async def test_process_that_attaches_after_the_kill_dies() -> None:
    lifeline = Lifeline()
    reader = os.dup(lifeline.reader)
    lifeline.kill()
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", ATTACH, str(reader), pass_fds=(reader,), start_new_session=True
    )
    os.close(reader)
    assert await process.wait() == -signal.SIGKILL


async def test_fork_of_the_worker_does_not_keep_children_alive(app: App) -> None:
    fork = "signal.signal(signal.SIGUSR2, lambda *_: os.fork() or (record_pid('forks'), time.sleep(600)))"
    worker = app.start("embedded", at_import=fork)
    _, child, sleeper = await app.hold("spin")
    server = parent_of(child)
    os.kill(worker, signal.SIGUSR2)
    await until(lambda: app.pids("forks"))
    try:
        os.kill(worker, signal.SIGKILL)
        await exited(server, child, sleeper)
    finally:
        os.kill(app.pids("forks")[0], signal.SIGKILL)


@pytest.mark.slow
def test_random_generators_of_the_application_are_fork_hazards() -> None:
    code = """
import random, numpy.random
from actorjobs._isolation.forking import find_fork_hazard
seeded = numpy.random.default_rng(7)
print(find_fork_hazard())
plain = random.Random()
print(find_fork_hazard())
nested = [numpy.random.default_rng()]
print(find_fork_hazard())
"""
    seeded, plain, nested = subprocess.check_output([sys.executable, "-c", code], text=True).splitlines()
    assert seeded == "None"
    assert "__main__.plain" in plain
    assert "numpy.random.PCG64" in nested
