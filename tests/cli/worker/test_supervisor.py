"""Tests for how `actorjobs worker --processes N` forks and replaces worker processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap

import pytest

from tests.cli.conftest import Cli, Shell
from tests.cli.test_cli import children_of, wait_for
from tests.support import ROOT

pytestmark = pytest.mark.long

APP = """
    import asyncio, atexit, os, signal, subprocess, tempfile, threading
    import actorjobs as aj

    cwd = os.getcwd()  # pytest imports this too, and has changed directory by the time it exits.

    def record_pid(file: str) -> None:
        with open(os.path.join(cwd, file), "a") as pids:
            pids.write(f"{os.getpid()}\\n")

    record_pid("imports")
    atexit.register(record_pid, "exits")
    directory = tempfile.TemporaryDirectory()
    written = open("written", "a")
    AT_IMPORT
    kept = []

    @aj.job("supervisor:write", queue="work")
    async def write(is_last: bool) -> int:
        assert os.path.isdir(directory.name)
        written.write(f"{os.getpid()}\\n")
        if is_last:
            os._exit(0)
        return os.getpid()

    @aj.job("supervisor:grow", queue="work")
    async def grow(megabytes: int) -> int:
        kept.append(b"x" * megabytes * 1_000_000)
        while not os.path.exists("may-end"):
            await asyncio.sleep(0.01)
        return os.getpid()

    @aj.job("supervisor:freeze", queue="work")
    async def freeze(ctx: aj.JobContext) -> None:
        record_pid("freezes")
        assert subprocess.check_output("cat") == b""  # It must not read the supervisor's pings.
        if ctx.attempt <= 2:
            subprocess.Popen(["sleep", "3600"])  # The test reads the output until this exits too.
            os.kill(os.getpid(), signal.SIGSTOP)

    @aj.job("supervisor:exhaust", queue="work")
    async def exhaust() -> None:
        kept.append(b"x" * 250_000_000)
        while not runtime._session.worker.lease._is_draining:
            await asyncio.sleep(0.01)
        for _ in range(2):  # The second heartbeat was certainly sent after the shutdown began.
            before = await runtime.store.workers.list()
            while await runtime.store.workers.list() == before:
                await asyncio.sleep(0.1)
        os.kill(os.getpid(), signal.SIGKILL)

    runtime = aj.Runtime(jobs=[exhaust, freeze, grow, write], grace=20)
"""


def write_app(shell: Shell, at_import: str = "") -> None:
    (shell.directory / "shop.py").write_text(textwrap.dedent(APP).replace("AT_IMPORT", at_import), encoding="utf-8")


def read_pids(shell: Shell, file: str) -> list[int]:
    return [int(line) for line in (shell.directory / file).read_text(encoding="utf-8").split()]


def test_application_is_imported_once(shell: Shell) -> None:
    write_app(shell)
    parent = shell.start("worker", "--processes", "2")
    wait_for(lambda: len(children_of(parent.pid)) == 2)
    killed = children_of(parent.pid)[0]
    os.kill(killed, signal.SIGKILL)
    wait_for(lambda: len({*children_of(parent.pid)} - {killed}) == 2)
    starting = {*children_of(parent.pid)}
    assert parent.stdout is not None
    while starting:
        line = parent.stdout.readline()
        assert line
        starting -= {pid for pid in starting if f" {pid} " in line and "Worker started:" in line}
    parent.send_signal(signal.SIGTERM)
    output, _ = parent.communicate(timeout=300)
    assert parent.returncode == 0, output
    assert read_pids(shell, "imports") == read_pids(shell, "exits") == [parent.pid]


@pytest.mark.parametrize("processes", ["1", "2"])
def test_exiting_worker_flushes_buffers_and_leaves_cleanup_to_the_parent(
    shell: Shell, cli: Cli, processes: str
) -> None:
    write_app(shell)
    worker = shell.start("worker", "--processes", processes)

    def execute_run() -> int:
        run_id = cli.json("dispatch", "supervisor:write", '{"is_last": false}')["id"]
        wait_for(lambda: cli.json("runs", "show", run_id)["run"]["state"] == "succeeded")
        pid: int = cli.json("runs", "show", run_id)["run"]["result"]
        return pid

    pids = [execute_run()]
    if processes == "2":
        os.kill(pids[0], signal.SIGTERM)
        wait_for(lambda: pids[0] not in children_of(worker.pid))
        pids.append(execute_run())  # The temporary directory must still exist.
    worker.send_signal(signal.SIGTERM)
    output, _ = worker.communicate(timeout=300)
    assert worker.returncode == 0, output
    assert sorted(read_pids(shell, "written")) == sorted(pids)


def test_worker_that_exits_on_its_own_is_replaced(shell: Shell, cli: Cli) -> None:
    write_app(shell)
    parent = shell.start("worker", "--processes", "2")
    wait_for(lambda: len(children_of(parent.pid)) == 2)
    before = {*children_of(parent.pid)}
    cli.json("dispatch", "supervisor:write", '{"is_last": true}')
    wait_for(lambda: len({*children_of(parent.pid)} - before) == 1)
    wait_for(lambda: len(children_of(parent.pid)) == 2)
    parent.send_signal(signal.SIGTERM)
    output, _ = parent.communicate(timeout=300)
    assert parent.returncode == 0, output
    assert "died (status 0)" in output


def test_frozen_worker_is_killed_and_its_run_is_performed_again(shell: Shell, cli: Cli) -> None:
    write_app(shell)
    parent = shell.start("worker", "--processes", "2", "--freeze-timeout", "5")
    wait_for(lambda: len(children_of(parent.pid)) == 2)
    run_id = cli.json("dispatch", "supervisor:freeze", "{}")["id"]
    wait_for(lambda: cli.json("runs", "show", run_id)["run"]["state"] == "succeeded")
    *frozen, last = read_pids(shell, "freezes")
    assert len(frozen) == 2
    assert {*frozen, last} & {*children_of(parent.pid)} == {last}
    parent.send_signal(signal.SIGTERM)
    output, _ = parent.communicate(timeout=300)
    assert "has been frozen for 5 s; killing it" in output


def test_rejects_a_memory_limit_below_the_import_size(shell: Shell) -> None:
    write_app(shell)
    result = shell("worker", "--processes", "2", "--max-memory", "10")
    assert result.returncode == 2
    assert "--max-memory 10 is too low" in result.stderr


@pytest.mark.parametrize(
    ("at_import", "reason"),
    [
        ("threading.Thread(target=threading.Event().wait, name='poller', daemon=True).start()", "threads (poller)"),
        ("loop = asyncio.new_event_loop()", "a connection or an event loop"),
    ],
)
def test_application_that_cannot_be_forked_is_imported_per_process(shell: Shell, at_import: str, reason: str) -> None:
    # In some Python builds, posix_spawn cannot start a session.
    write_app(shell, f"{at_import}; del os.posix_spawn")
    result = shell("worker", "--processes", "2", "--burst")
    assert result.returncode == 0, result.stderr
    assert [line for line in result.stderr.splitlines() if reason in line and "Runtime(context=...)" in line]
    assert len({*read_pids(shell, "imports")}) == 3


def test_process_over_the_memory_limit_is_replaced_after_its_runs_finish(shell: Shell, cli: Cli) -> None:
    write_app(shell)
    worker = shell.start("worker", "--max-memory", "250")
    results = []
    for megabytes in (250, 1):
        run_id = cli.json("dispatch", "supervisor:grow", f'{{"megabytes": {megabytes}}}')["id"]
        if megabytes > 1:
            assert worker.stdout is not None
            # The run is still in progress at this point.
            assert any("restarting it after its runs finish" in line for line in worker.stdout)
            (shell.directory / "may-end").touch()
        wait_for(lambda run_id=run_id: cli.json("runs", "show", run_id)["run"]["state"] == "succeeded")  # type: ignore[misc]
        run = cli.json("runs", "show", run_id)["run"]
        assert run["attempt"] == 1
        results.append(run["result"])
        if megabytes > 1:
            wait_for(lambda: results[0] not in children_of(worker.pid))
    worker.send_signal(signal.SIGTERM)
    output, _ = worker.communicate(timeout=300)
    assert worker.returncode == 0, output
    assert results[0] != results[1]


def test_run_that_exhausts_memory_during_the_restart_is_charged(shell: Shell, cli: Cli) -> None:
    write_app(shell)
    shell.start("worker", "--max-memory", "250")
    run_id = cli.json("dispatch", "supervisor:exhaust", "{}")["id"]
    wait_for(lambda: cli.json("runs", "show", run_id)["run"]["attempt"] > 1)
    assert cli.json("runs", "show", run_id)["run"]["lost_attempts"] > 0


def test_forked_processes_have_independent_random_numbers() -> None:
    """Otherwise, their retries and reconnects would be synchronized."""
    script = """
        import os, sys
        import actorjobs as aj
        runtime = aj.Runtime()
        child = os.fork()
        os.write(1, f"{runtime._options.random.random()}\\n".encode())
        if child:
            os.waitpid(child, 0)
    """
    result = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(script)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
    )
    assert len(set(result.stdout.split())) == 2
