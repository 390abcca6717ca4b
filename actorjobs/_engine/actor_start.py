"""Start an application's actor within its timeout, and track leftover threads."""

from __future__ import annotations

import asyncio
import inspect
import sys
import traceback
from collections.abc import Iterator
from types import FrameType
from typing import Any

from actorjobs._jobs.options.queue import Actor
from actorjobs._support.framework_hooks import call_with_hooks

THREAD_POLL_SECONDS = 0.1


class ActorStarter:
    """A helper that starts one of a pool's actors and enforces its `start_timeout`.

    A timeout cancels `on_start`, but cannot stop a thread that `on_start` is awaiting.
    Call `wait_for_threads` before the next start, so that two starts never overlap.
    """

    def __init__(self) -> None:
        self._abandoned: set[asyncio.Future[Any]] = set()

    async def start(self, actor: Actor) -> Actor:
        """Call `on_start` and return the actor.

        Raises:
            TimeoutError: `on_start` took longer than the actor's `start_timeout`.
        """
        loop = asyncio.get_running_loop()
        seconds = actor.start_timeout
        deadline = asyncio.timeout(None)
        unrelated: set[asyncio.Future[Any]] = set()

        def expire() -> None:
            unrelated.update(_abandoned_calls())
            deadline.reschedule(loop.time())

        timer = None if seconds is None else loop.call_later(seconds, expire)
        try:
            async with deadline:
                await call_with_hooks(actor.on_start)
        except TimeoutError as error:
            if not deadline.expired():
                raise
            raise start_timeout_error(type(actor), seconds) from error
        finally:
            if timer is not None:
                timer.cancel()
            if deadline.expired():
                self._abandoned = _abandoned_calls() - unrelated
        return actor

    async def wait_for_threads(self) -> None:
        """Wait until the threads left over from a timed-out start have finished."""
        while self._abandoned:
            await asyncio.sleep(THREAD_POLL_SECONDS)
            self._abandoned &= _abandoned_calls()


def start_timeout_error(kind: type[Actor], seconds: float | None) -> TimeoutError:
    return TimeoutError(
        f"Expected {kind.__name__}.on_start() to finish within {seconds:g} s, but it was still running. "
        f"Increase {kind.__name__}.start_timeout if it needs more time."
    )


def _abandoned_calls() -> set[asyncio.Future[Any]]:
    """Return the canceled futures whose calls are still running in worker threads.

    Neither asyncio nor anyio exposes these calls, so they are read from the threads'
    stacks.
    """
    return {
        future
        for innermost in sys._current_frames().values()  # pyright: ignore[reportPrivateUsage]
        for frame, _ in traceback.walk_stack(innermost)
        for future in _find_futures(frame)
        if asyncio.isfuture(future) and future.cancelled()
    }


def _find_futures(frame: FrameType) -> Iterator[Any]:
    """Yield the asyncio futures for the call that a thread is running in this frame."""
    function = frame.f_globals.get("__name__"), frame.f_code.co_qualname
    if function == ("anyio._backends._asyncio", "WorkerThread.run"):
        yield frame.f_locals.get("future")
    elif function == ("concurrent.futures.thread", "_WorkItem.run"):
        source = getattr(frame.f_locals.get("self"), "future", None)
        for callback in getattr(source, "_done_callbacks", ()):
            if inspect.isfunction(callback) and callback.__module__ == "asyncio.futures":
                yield inspect.getclosurevars(callback).nonlocals.get("destination")
