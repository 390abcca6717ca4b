"""`actorjobs worker --processes N`: what forked worker processes share, when they are not forked, and when they are
replaced."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.cli.conftest import Here, Shell
from tests.cli.test_cli import children_of, wait_for

pytestmark = pytest.mark.long

APP = """
    import asyncio, atexit, os, tempfile, threading
    import actorjobs as aj

    here = os.getcwd()  # at the exit of pytest, which imports this too, it is another folder

    def note(file: str) -> None:
        with open(os.path.join(here, file), "a") as notes:
            notes.write(f"{os.getpid()}\\n")

    note("imports")
    atexit.register(note, "exits")
    folder = tempfile.TemporaryDirectory()
    written = open("written", "a")
    AT_IMPORT
    kept = []

    @aj.job("fleet:write", queue="work")
    async def write(is_last: bool) -> int:
        assert os.path.isdir(folder.name)
        written.write(f"{os.getpid()}\\n")
        if is_last:
            os._exit(0)
        return os.getpid()

    @aj.job("fleet:grow", queue="work")
    async def grow(megabytes: int) -> int:
        kept.append(b"x" * megabytes * 1_000_000)
        while not os.path.exists("may-end"):
            await asyncio.sleep(0.01)
        return os.getpid()

    runtime = aj.Runtime(jobs=[grow, write], grace=20)
"""


def write_app(shell: Shell, at_import: str = "") -> None:
    (shell.folder / "shop.py").write_text(textwrap.dedent(APP).replace("AT_IMPORT", at_import), encoding="utf-8")


def noted(shell: Shell, file: str) -> list[int]:
    return [int(line) for line in (shell.folder / file).read_text(encoding="utf-8").split()]


def test_the_application_is_imported_once(shell: Shell) -> None:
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
        starting -= {pid for pid in starting if f" {pid} " in line and "performing runs" in line}
    parent.send_signal(signal.SIGTERM)
    output, _ = parent.communicate(timeout=300)
    assert parent.returncode == 0, output
    assert noted(shell, "imports") == noted(shell, "exits") == [parent.pid]


@pytest.mark.parametrize("processes", ["1", "2"])
def test_a_worker_that_ends_writes_its_buffers_and_leaves_the_rest_to_the_parent(
    shell: Shell, here: Here, processes: str
) -> None:
    write_app(shell)
    worker = shell.start("worker", "--processes", processes)

    def performed() -> int:
        run_id = here.json("dispatch", "fleet:write", '{"is_last": false}')["id"]
        wait_for(lambda: here.json("runs", "show", run_id)["run"]["state"] == "succeeded")
        pid: int = here.json("runs", "show", run_id)["run"]["result"]
        return pid

    ended = [performed()]
    if processes == "2":
        os.kill(ended[0], signal.SIGTERM)
        wait_for(lambda: ended[0] not in children_of(worker.pid))
        ended.append(performed())  # the temporary folder is still there
    worker.send_signal(signal.SIGTERM)
    output, _ = worker.communicate(timeout=300)
    assert worker.returncode == 0, output
    assert sorted(noted(shell, "written")) == sorted(ended)


def test_a_worker_that_ends_by_itself_is_replaced(shell: Shell, here: Here) -> None:
    write_app(shell)
    parent = shell.start("worker", "--processes", "2")
    wait_for(lambda: len(children_of(parent.pid)) == 2)
    before = {*children_of(parent.pid)}
    here.json("dispatch", "fleet:write", '{"is_last": true}')
    wait_for(lambda: len({*children_of(parent.pid)} - before) == 1)
    wait_for(lambda: len(children_of(parent.pid)) == 2)
    parent.send_signal(signal.SIGTERM)
    output, _ = parent.communicate(timeout=300)
    assert parent.returncode == 0, output
    assert "died (status 0)" in output


def test_a_bound_that_the_application_exceeds_alone_is_refused(shell: Shell) -> None:
    write_app(shell)
    done = shell("worker", "--processes", "2", "--max-memory", "10")
    assert done.returncode == 2
    assert "--max-memory 10 is too little" in done.stderr


@pytest.mark.parametrize(
    ("at_import", "why"),
    [
        ("threading.Thread(target=threading.Event().wait, name='poller', daemon=True).start()", "threads (poller)"),
        ("loop = asyncio.new_event_loop()", "a connection or an event loop"),
    ],
)
def test_what_cannot_be_forked_is_imported_by_each_process(shell: Shell, at_import: str, why: str) -> None:
    # Some builds of Python have no posix_spawn that can start a session.
    write_app(shell, f"{at_import}; del os.posix_spawn")
    done = shell("worker", "--processes", "2", "--burst")
    assert done.returncode == 0, done.stderr
    assert [line for line in done.stderr.splitlines() if why in line and "Runtime(context=...)" in line]
    assert len({*noted(shell, "imports")}) == 3


def test_a_process_that_has_grown_is_replaced_once_its_runs_have_ended(shell: Shell, here: Here) -> None:
    write_app(shell)
    worker = shell.start("worker", "--max-memory", "250")
    results = []
    for megabytes in (250, 1):
        run_id = here.json("dispatch", "fleet:grow", f'{{"megabytes": {megabytes}}}')["id"]
        if megabytes > 1:
            assert worker.stdout is not None
            assert any("it ends its runs" in line for line in worker.stdout)  # and this one is still at work
            (shell.folder / "may-end").touch()
        wait_for(lambda run_id=run_id: here.json("runs", "show", run_id)["run"]["state"] == "succeeded")  # type: ignore[misc]
        run = here.json("runs", "show", run_id)["run"]
        assert run["attempt"] == 1
        results.append(run["result"])
        if megabytes > 1:
            wait_for(lambda: results[0] not in children_of(worker.pid))
    worker.send_signal(signal.SIGTERM)
    output, _ = worker.communicate(timeout=300)
    assert worker.returncode == 0, output
    assert results[0] != results[1]


def test_forked_processes_have_random_numbers_of_their_own() -> None:
    """Otherwise they would all retry, and connect again, at the same moment."""
    program = """
        import os, sys
        import actorjobs as aj
        runtime = aj.Runtime()
        child = os.fork()
        os.write(1, f"{runtime._options.random.random()}\\n".encode())
        if child:
            os.waitpid(child, 0)
    """
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(program)],
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        check=True,
    )
    assert len(set(done.stdout.split())) == 2
