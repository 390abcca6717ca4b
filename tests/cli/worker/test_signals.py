"""Forks in handlers and in the application context, and process managers that signal every process."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from tests.cli.conftest import Cli, Shell, wait_until_stopping
from tests.cli.test_cli import wait_for
from tests.support.processes import children_of

pytestmark = pytest.mark.slow

APP = """
import asyncio, multiprocessing, os, pathlib, signal, sys, time
from contextlib import asynccontextmanager
import actorjobs as aj

if os.environ.get("LOOP") == "asyncio":
    sys.modules["uvloop"] = None

def terminate_fork() -> int:
    process = multiprocessing.get_context("fork").Process(target=time.sleep, args=[20])
    process.start()
    process.terminate()  # This is how `with Pool():` ends.
    process.join()
    return process.exitcode

@aj.job("plain")
def plain() -> int:
    return terminate_fork()

@aj.job("isolated", isolation="process")
def isolated() -> int:
    return terminate_fork()

@aj.job("hold", isolation="process", retry=aj.Retry(1))
def hold() -> None:
    pathlib.Path("started").touch()
    while not os.path.exists("release"):
        time.sleep(0.01)
    received = []
    signal.signal(signal.SIGINT, lambda *_: received.append(True))
    signal.raise_signal(signal.SIGINT)
    assert received

@asynccontextmanager
async def context():
    assert terminate_fork() == -signal.SIGTERM
    if __name__ != "__main__":  # Unlike `to_thread`, this passes no context variables.
        assert await asyncio.get_running_loop().run_in_executor(None, terminate_fork) == -signal.SIGTERM
    yield

runtime = aj.Runtime(jobs=[plain, isolated, hold], context=context, grace=60)

async def main():
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, print, "Shutting down")
    async with runtime:
        print(await (await plain.dispatch()).result())

if __name__ == "__main__":
    asyncio.run(main())
"""


@pytest.fixture(autouse=True)
def app(shell: Shell) -> None:
    (shell.directory / "shop.py").write_text(APP)


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_sigterm_ends_a_fork_but_not_its_worker(shell: Shell, cli: Cli, loop: str) -> None:
    runs = [cli.json("dispatch", job, "{}") for job in ("plain", "isolated")]
    assert "Shutting down" not in shell("worker", "--burst", LOOP=loop).stderr
    assert [cli.json("runs", "show", run["id"])["run"]["result"] for run in runs] == [-signal.SIGTERM] * 2


def test_sigterm_ends_a_fork_of_an_embedded_worker(shell: Shell) -> None:
    output = subprocess.check_output([sys.executable, "shop.py"], cwd=shell.directory, env=shell.environment, text=True)
    assert output == f"{-signal.SIGTERM}\n"


POOL_APP = """
import asyncio, multiprocessing, pathlib
from contextlib import asynccontextmanager
import actorjobs as aj

@asynccontextmanager
async def context():
    pool = multiprocessing.get_context("fork").Pool(2)
    processes = multiprocessing.active_children()
    yield
    processes[0].join(0.1)
    if all(process.is_alive() for process in processes):  # Otherwise, closing the pool could hang.
        pool.terminate()
        pathlib.Path("closed").touch()

@aj.job("sleep")
async def sleep(seconds: float) -> None:
    pathlib.Path("started").touch()
    await asyncio.sleep(seconds)

runtime = aj.Runtime(jobs=[sleep], context=context, grace=0)
"""


def test_interrupting_a_run_leaves_the_pool_of_the_context_to_the_context(shell: Shell) -> None:
    (shell.directory / "shop.py").write_text(POOL_APP)
    shell("dispatch", "sleep", '{"seconds": 3600}')
    worker = shell.start("worker")
    wait_for((shell.directory / "started").exists)
    worker.terminate()
    wait_for((shell.directory / "closed").exists)
    assert worker.wait(60) == 0


LAZY_POOL_APP = """
import asyncio, multiprocessing, pathlib
from concurrent.futures import ProcessPoolExecutor
from contextlib import asynccontextmanager
import actorjobs as aj

pool = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))

@asynccontextmanager
async def context():
    yield
    with pool:
        pool.submit(pathlib.Path("flushed").touch).result()

@aj.job("compute")
async def compute() -> int:
    return await asyncio.wrap_future(pool.submit(abs, -1))

runtime = aj.Runtime(jobs=[compute], context=context)
"""


def test_graceful_shutdown_leaves_a_pool_that_a_handler_started_to_the_context(shell: Shell) -> None:
    (shell.directory / "shop.py").write_text(LAZY_POOL_APP)
    shell("dispatch", "compute", "{}")
    shell("worker", "--burst")
    assert (shell.directory / "flushed").exists()


def terminate_descendants(pid: int, number: int) -> None:
    for child in children_of(pid):
        terminate_descendants(child, number)
        os.kill(child, number)


@pytest.mark.parametrize("options", [[], ["--max-memory=10000"]], ids=["single", "supervised"])
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_to_every_process_is_graceful(shell: Shell, cli: Cli, options: list[str], number: int) -> None:
    run = cli.json("dispatch", "hold", "{}")
    worker = shell.start("worker", *options)
    wait_for((shell.directory / "started").exists)
    worker.send_signal(number)
    wait_until_stopping(worker)
    terminate_descendants(worker.pid, number)
    (shell.directory / "release").touch()
    assert worker.wait(60) == 0
    assert cli.json("runs", "show", run["id"])["run"]["state"] == "succeeded"


STARTING_APP = """
import asyncio, signal
import actorjobs as aj

@aj.job("isolated", isolation="process", retry=aj.Retry(1))
def isolated() -> None: ...

async def main():
    async with aj.Runtime(jobs=[isolated]):
        await (await isolated.dispatch()).result()

if __name__ == "__main__":
    asyncio.run(main())
else:
    signal.raise_signal(signal.SIGTERM)
    signal.raise_signal(signal.SIGINT)
"""


def test_signals_spare_a_process_that_is_still_importing(shell: Shell) -> None:
    (shell.directory / "shop.py").write_text(STARTING_APP)
    subprocess.run([sys.executable, "shop.py"], cwd=shell.directory, env=shell.environment, check=True)
