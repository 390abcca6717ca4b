"""Run an event loop in another thread, even in a process that gevent has monkey-patched.

In such a process a `threading.Thread` is a greenlet, but asyncio tracks the running
loop per native thread. A loop started in a greenlet would appear to be running in every
request handler.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import sys
import threading
from collections.abc import Awaitable, Callable, Generator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, closing, contextmanager
from contextvars import copy_context
from importlib import import_module
from typing import Any, TypeVar

from actorjobs._support import platform

T = TypeVar("T")


def is_gevent_patched() -> bool:
    """Return `True` if gevent has replaced threads with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def wait_for_result(future: Future[T]) -> T:
    """Return the result of a future from another thread, without blocking other greenlets."""
    if is_gevent_patched():
        hub_loop = import_module("gevent").get_hub().loop
        done = import_module("gevent.event").Event()
        # A hub without an active watcher assumes a deadlock and raises `LoopExit`.
        with closing(hub_loop.async_()) as keep_alive:
            keep_alive.start(done.set)
            future.add_done_callback(lambda _: hub_loop.run_callback_threadsafe(done.set))
            done.wait()
    return platform.wait_interruptibly(future)


def start_native_loop(make: Callable[[], Awaitable[T]]) -> Future[T]:
    """Await `make()` on a new event loop in a native thread, in the caller's context."""
    gevent = import_module("gevent")
    selectors = import_module("gevent.selectors")
    future = Future[T]()

    async def main() -> T:
        asyncio.get_running_loop().set_default_executor(_GreenletExecutor())
        return await make()

    def run() -> T:
        # Unlike uvloop, this selector yields to the executor's greenlets.
        with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(selectors.GeventSelector())) as runner:
            return runner.run(main())

    # Use the thread pool, because a raw thread cannot be joined and crashes Python if it ends during exit.
    gevent.get_hub().threadpool.spawn(copy_context().run, resolve_future, future, run)
    return future


@contextmanager
def enter_on_background_loop(manager: AbstractAsyncContextManager[object]) -> Generator[None]:
    """Keep an async context manager open on an event loop in a native thread.

    If the block never ends, the manager exits with the process. A fork leaves it alone.
    """
    pid = os.getpid()
    entered = Future[None]()
    stop = Future[None]()

    async def hold_open() -> None:
        async with manager:
            entered.set_result(None)
            await asyncio.wrap_future(stop)

    def close() -> None:
        if os.getpid() == pid and not stop.done():
            stop.set_result(None)
            wait_for_result(exited)

    if is_gevent_patched():
        exited = start_native_loop(hold_open)
    else:
        exited = Future[None]()
        arguments = (resolve_future, exited, lambda: asyncio.run(hold_open()))
        threading.Thread(target=copy_context().run, args=arguments, name="actorjobs-client", daemon=True).start()
    # Wake the caller if entering fails.
    exited.add_done_callback(lambda _: None if entered.done() else entered.set_result(None))
    try:
        wait_for_result(entered)
        if exited.done():
            exited.result()
        atexit.register(close)  # The garbage collector would end the block only after the thread has stopped.
        yield
    finally:
        atexit.unregister(close)
        close()


class _GreenletExecutor(ThreadPoolExecutor):
    """An executor for name resolution and `to_thread` that starts a greenlet per call.

    At exit, Python joins the threads of a regular executor, which hangs if they are
    greenlets of another native thread. This class extends `ThreadPoolExecutor` only
    because asyncio requires that type for its default executor.
    """

    def submit(self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future = Future[T]()
        import_module("gevent").spawn(resolve_future, future, lambda: fn(*args, **kwargs))
        return future


def resolve_future(future: Future[T], work: Callable[[], T]) -> None:
    """Call `work` and pass its outcome to the future, unless the future was canceled."""
    if future.set_running_or_notify_cancel():
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)
