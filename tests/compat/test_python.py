"""The standard library's internals that `actorjobs._compat` uses."""

from __future__ import annotations

import asyncio
import inspect
import time
from contextvars import ContextVar
from pathlib import Path

import pytest

from actorjobs._compat.asyncio import find_callback_context, get_awaited_future, get_loop_descriptors, is_in_timeout
from actorjobs._compat.interrupts import raise_after
from actorjobs._compat.processes import get_base_executable
from tests.compat.support import run_python


async def test_awaited_future() -> None:
    future = asyncio.Future[None]()

    async def wait() -> None:
        await future

    task = asyncio.create_task(wait())
    assert get_awaited_future(task) is None
    await asyncio.sleep(0)
    assert get_awaited_future(task) is future
    future.set_result(None)
    await task


async def test_loop_descriptors() -> None:
    assert len(set(get_loop_descriptors(asyncio.get_running_loop()))) == 3


async def test_callback_context() -> None:
    variable = ContextVar[int]("variable")
    variable.set(1)
    context = find_callback_context(inspect.currentframe())
    assert context is not None
    assert context[variable] == 1


async def test_only_an_entered_timeout_with_a_deadline_is_found() -> None:
    async def inner() -> None:
        timeout = asyncio.timeout(3600)
        await asyncio.sleep(0)
        async with timeout:
            await asyncio.sleep(0)
        await asyncio.sleep(0)
        async with asyncio.timeout(3600):
            await asyncio.sleep(0)
        async with asyncio.timeout(None):
            await asyncio.sleep(0)

    async def outer() -> None:
        await inner()

    work = outer()
    assert [is_in_timeout(work) for _ in work.__await__()] == [False, True, False, True, False]


async def test_timeout_still_expires_after_it_is_found() -> None:
    async def hang() -> None:
        async with asyncio.timeout(0.001):
            await asyncio.Event().wait()

    task = asyncio.create_task(hang())
    await asyncio.sleep(0)
    assert is_in_timeout(task.get_coro())
    with pytest.raises(TimeoutError):
        await task


def test_base_executable() -> None:
    assert Path(get_base_executable()).is_file()


def test_interpreter_flags() -> None:
    code = "from actorjobs._compat.processes import get_interpreter_flags; print(*get_interpreter_flags())"
    assert "-Wignore" in run_python(code, "-W", "ignore")


def test_resource_tracker_pid() -> None:
    code = """
        from multiprocessing import resource_tracker
        from actorjobs._compat.processes import get_resource_tracker_pid

        print(get_resource_tracker_pid())
        resource_tracker.ensure_running()
        print(get_resource_tracker_pid() > 0)
    """
    assert run_python(code) == ["0", "True"]


def test_only_new_exit_handlers_run() -> None:
    code = """
        import atexit, os, threading, weakref
        from actorjobs._compat.processes import clear_exit_handlers, run_exit_handlers

        atexit.register(print, "inherited")
        weakref.finalize(os, print, "inherited")
        clear_exit_handlers()
        atexit.register(print, "handler")
        weakref.finalize(os, print, "finalizer")
        threading.Thread(target=lambda: threading.main_thread().join() or print("thread")).start()
        run_exit_handlers()
        os._exit(0)
    """
    assert run_python(code, "-u") == ["thread", "finalizer", "handler"]


def test_records_below_the_level_are_intercepted() -> None:
    code = """
        import logging
        from actorjobs._compat.logging import intercept_records

        logger = logging.getLogger("app")
        logger.info("disabled")
        intercept_records(lambda logger, level: level == logging.INFO, lambda logger, record: print(record.msg))
        logger.debug("debug")
        logger.info("info")
        logger.error("error")
    """
    assert run_python(code) == ["info", "error"]


async def test_exception_is_raised_in_another_thread() -> None:
    def spin() -> None:
        with raise_after(0, LookupError):
            while True:
                time.sleep(0.001)

    with pytest.raises(LookupError):
        await asyncio.to_thread(spin)
