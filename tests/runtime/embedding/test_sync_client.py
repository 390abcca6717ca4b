"""Synchronous code in processes that exit, fork, or run another event loop."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from sqlalchemy import create_engine

import actorjobs as aj

APP = """
import actorjobs as aj

@aj.job("greet")
def greet() -> None: ...

runtime = aj.Runtime(store="sqlite:///jobs.db", jobs=[greet])
"""
KEEP_OPEN = """
import contextlib, os
from app import greet, runtime

stack = contextlib.ExitStack()
stack.enter_context(runtime.client_sync())
greet.dispatch_sync()
"""
FORK = """
if os.fork():
    assert os.wait()[1] == 0
    greet.dispatch_sync()
"""
FORK_WITHOUT_HOOKS = """
import ctypes, os
from actorjobs._model.run import new_id, new_traceparent

new_id()
if ctypes.PyDLL(None).fork():
    os.wait()
print(new_id()[-12:], new_traceparent())
"""


def run_script(source: str, directory: Path) -> str:
    (directory / "app.py").write_text(APP)
    command = [sys.executable, "-Wignore::DeprecationWarning", "-c", source]
    result = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=60, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout


@pytest.mark.slow
@pytest.mark.parametrize("source", [KEEP_OPEN, KEEP_OPEN + FORK], ids=["process", "fork"])
def test_process_with_an_open_client_exits(source: str, tmp_path: Path) -> None:
    run_script(source, tmp_path)


@pytest.mark.slow
def test_ids_differ_after_a_fork_without_hooks(tmp_path: Path) -> None:
    """uWSGI forks in this way."""
    assert len(set(run_script(FORK_WITHOUT_HOOKS, tmp_path).split())) == 4


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError], ids=["Ctrl+C", "deadline"])
def test_signal_interrupts_a_call_without_waking_its_thread(sqlite_url: str, error: type[BaseException]) -> None:
    def handle_signal(*_args: object) -> None:
        raise error

    async def interrupt() -> None:
        await asyncio.sleep(0.05)  # Let the caller block.
        signal.raise_signal(signal.SIGINT)  # Like a signal just before the wait, this does not wake the caller.
        await asyncio.Event().wait()

    previous_handler = signal.signal(signal.SIGINT, handle_signal)
    try:
        with aj.Runtime(store=sqlite_url).client_sync() as runtime, pytest.raises(error):
            runtime.run_sync(interrupt)
    finally:
        signal.signal(signal.SIGINT, previous_handler)


async def test_dispatch_sync_works_beside_another_loop(sqlite_url: str) -> None:
    """Playwright's synchronous API has a running loop in the handler's thread."""

    @aj.job("pages:index")
    def index() -> None: ...

    async def crawl() -> None:
        index.dispatch_sync()
        engine = create_engine(sqlite_url)
        with engine.begin() as connection:
            index.options(tx=connection).dispatch_sync()
        engine.dispose()

    async with aj.Runtime(store=sqlite_url, jobs=[index]).client() as runtime:
        await asyncio.to_thread(asyncio.run, crawl())
        assert len(await runtime.runs.list()) == 2
