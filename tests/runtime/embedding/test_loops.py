"""Runtimes on different event loop implementations and on multiple loops."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

import actorjobs as aj
from tests.conftest import MakeRuntime
from tests.runtime.embedding.scenario import double, open_and_exercise


def uvloop() -> asyncio.AbstractEventLoop:
    loop: asyncio.AbstractEventLoop = pytest.importorskip("uvloop").new_event_loop()
    return loop


def eager() -> asyncio.AbstractEventLoop:
    if sys.version_info < (3, 12):
        pytest.skip("eager tasks came with Python 3.12")
    loop = asyncio.new_event_loop()
    loop.set_task_factory(asyncio.eager_task_factory)
    return loop


def debugging() -> asyncio.AbstractEventLoop:
    """Create a loop that reports calls from other threads and unawaited coroutines."""
    loop = asyncio.new_event_loop()
    loop.set_debug(True)
    return loop


@pytest.mark.slow
@pytest.mark.parametrize("make_loop", [asyncio.new_event_loop, debugging, uvloop, eager])
def test_runtime_works_on_each_kind_of_loop(
    runtime: aj.Runtime, make_loop: Callable[[], asyncio.AbstractEventLoop]
) -> None:
    with asyncio.Runner(loop_factory=make_loop) as runner:
        runner.run(open_and_exercise(runtime))


@pytest.mark.slow
def test_runtime_can_be_reopened_on_different_loops(runtime: aj.Runtime) -> None:
    for make_loop in (asyncio.new_event_loop, uvloop, asyncio.new_event_loop):
        with asyncio.Runner(loop_factory=make_loop) as runner:
            runner.run(open_and_exercise(runtime))
    assert not runtime.is_open


@aj.job("embedded:square", queue="squares")
async def square(n: int) -> int:
    return n * n


class RuntimeThread:
    """A runtime that is open on its own event loop in a separate thread."""

    def __init__(self, runtime: aj.Runtime) -> None:
        self._runtime = runtime
        self._opened: Future[asyncio.AbstractEventLoop] = Future()
        self._stop = asyncio.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._serve()))

    async def _serve(self) -> None:
        async with self._runtime:
            self._opened.set_result(asyncio.get_running_loop())
            await self._stop.wait()

    def __enter__(self) -> None:
        self._thread.start()
        self._loop = self._opened.result(timeout=60)

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join(timeout=60)
        assert not self._thread.is_alive()


@pytest.mark.slow
async def test_two_runtimes_on_two_loops_in_one_process(make_runtime: MakeRuntime) -> None:
    """Each job finds its runtime, and a thread can call a runtime on another loop."""
    here = make_runtime(double, namespace="here")
    there = make_runtime(square, namespace="there")
    with RuntimeThread(there):
        async with here:
            assert await (await double.dispatch(4)).result(timeout=60) == 8
            with pytest.raises(aj.InvalidOption, match=r"different event loop\. Call dispatch_sync"):
                await square.dispatch(4)
            run_id = (await asyncio.to_thread(square.dispatch_sync, 4)).id
            finished = await asyncio.to_thread(there.run_sync, lambda: there.runs.wait(run_id, timeout=60))
            assert (finished.result, finished.namespace) == (16, "there")


def test_sync_client_dispatches_from_many_threads(make_runtime: MakeRuntime) -> None:
    runtime = make_runtime(double)
    with runtime.client_sync(), ThreadPoolExecutor(8) as threads:
        ids = {handle.id for handle in threads.map(double.dispatch_sync, range(50))}
        listed = runtime.run_sync(lambda: runtime.runs.list(limit=100))
    assert {run.id for run in listed} == ids
