"""The heartbeat: a thread with its own event loop that renews the lease.

It has the main event loop send each beat, on a connection that the worker has anyway. If that fails or takes a second,
the thread opens a connection of its own. So a job that blocks the main loop keeps its lease. The thread also watches
the main loop. It logs the run that blocks it, and after minutes it gives the process up, so that others can go on.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from types import FrameType
from typing import Any, TypeVar

from actorjobs._store import Store
from actorjobs._support.clock import Clock
from actorjobs._tasks import ErrorLog, wait_for_event
from actorjobs._worker.lease import HEARTBEAT_INTERVAL, HEARTBEAT_RETRY_DELAY, Lease, LockFile, new_owner_id, new_worker
from actorjobs._worker.subprocesses import stop_subprocesses
from actorjobs.errors import ActorJobsError, StoreUnavailable

logger = logging.getLogger("actorjobs.worker")

TICK_SECONDS = 0.25
WARN_AFTER_SECONDS = 1.0
GIVE_UP_AFTER_SECONDS = 300.0
PAUSE_SECONDS = 60.0
EXIT_STUCK = 70
STACK_FRAMES = 8
"""The innermost frames: they show where the time goes."""
START_TIMEOUT_SECONDS = 30.0
MAIN_LOOP_SECONDS = 1.0
"""How long the thread waits for a write that it has given to the main loop."""

T = TypeVar("T")

OpenStore = Callable[[], Awaitable[Store]]
SendBeat = Callable[[str], Awaitable[int | None]]
FindBlockingRun = Callable[[Context | None, str | None], tuple[str, str] | None]
"""The id and the job of the run that these context variables, or the task of this name, belong to."""


async def send_heartbeat(
    store: Store, lease: Lease, on_lost: Callable[[str], None], send: SendBeat | None = None
) -> bool:
    """Send one heartbeat, with `send(owner)` if that is given. False when it failed. A process that was declared dead
    begins a new lease."""
    owner = lease.owner
    if owner is None:
        await begin_lease(store, lease)
        return True
    sent_at = lease.now()
    try:
        rank = await (send or store.workers.heartbeat)(owner)
    except StoreUnavailable as error:
        asked_at = lease.now()
        if await _is_alone(store, lease):
            lease.renewed(asked_at)
        lease.last_error = str(error)
        return False
    if rank is not None:
        lease.renewed(sent_at)
        lease.rank, lease.last_error = rank, None
        return True
    lease.end()
    on_lost(owner)
    await begin_lease(store, lease)
    return True


async def begin_lease(store: Store, lease: Lease) -> None:
    """Register this process under a new owner id."""
    lock = LockFile(new_owner_id())
    worker = new_worker(lock.path)
    try:
        await store.workers.register(worker)
    except BaseException:
        lock.release()
        raise
    lease.start_new(worker, lock)


async def _is_alone(store: Store, lease: Lease) -> bool:
    """Whether the store can be read and shows no other living worker. Then no worker can have declared this one dead,
    although the heartbeat could not be written. That happens when another process keeps a SQLite file locked."""
    with suppress(ActorJobsError):
        return [worker.id for worker in await store.workers.list() if not worker.is_dead] == [lease.owner]
    return False


class VirtualHeartbeat:
    """Holds the lease on a virtual clock, where it never expires and needs no renewal."""

    last_error = None

    def __init__(self, store: Store, lease: Lease) -> None:
        self._store = store
        self._lease = lease

    async def start(self) -> None:
        await begin_lease(self._store, self._lease)

    async def stop(self) -> None:
        owner = self._lease.owner
        if owner is not None:
            self._lease.end()
            await self._store.workers.unregister(owner)


class Heartbeat:
    """The thread. `start` returns when the lease is registered."""

    def __init__(
        self,
        *,
        lease: Lease,
        open_store: OpenStore,
        clock: Clock,
        on_lost: Callable[[str], None],
        find_blocking_run: FindBlockingRun,
        exit_when_stuck: bool,
        shared: Store | None = None,
    ) -> None:
        """`shared` is the store of the main loop, if beats may go through it."""
        self._shared = shared
        self._given: Future[Any] | None = None
        """The last write that was given to the main loop."""
        self._lease = lease
        self._open_store = open_store
        self._clock = clock
        self._on_lost = on_lost
        self._blame = find_blocking_run
        self._exits_when_stuck = exit_when_stuck
        self._log = ErrorLog(logger, failed="the lease could not be renewed", recovered="the lease is renewed again")
        self._thread: threading.Thread | None = None
        self._stop: Callable[[], object] = lambda: None
        self._called_off = threading.Event()
        self._ticks_at = 0.0
        self._loop_lag = 0.0
        self._ticking: asyncio.TimerHandle | None = None
        self._warned_at = 0.0
        self._is_stuck = False

    @property
    def is_running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    @property
    def last_error(self) -> str | None:
        """Why the latest heartbeat failed. None when it succeeded."""
        return self._log.last_error

    async def start(self) -> None:
        if self.is_running:
            return
        self._main_loop = asyncio.get_running_loop()
        self._main_thread = threading.get_ident()
        self._is_stuck = False
        started: asyncio.Future[None] = self._main_loop.create_future()
        self._called_off = called_off = threading.Event()
        self._ticks_at = time.monotonic()
        self._tick()
        self._thread = threading.Thread(
            target=lambda: self._keep(started, called_off), name="actorjobs-heartbeat", daemon=True
        )
        self._thread.start()
        try:
            async with asyncio.timeout(START_TIMEOUT_SECONDS):
                await started
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """End the lease. Other workers may take runs that are still claimed under it."""
        if self._ticking is not None:
            self._ticking.cancel()
        thread, self._thread = self._thread, None
        if thread is not None:
            self._called_off.set()  # for a thread that has only just begun
            self._stop()
            await asyncio.to_thread(thread.join, 10.0)
        if self._given is not None:
            self._given.cancel()

    def _tick(self) -> None:
        self._loop_lag = max(self._loop_lag, self._still())
        self._ticks_at = time.monotonic()
        self._ticking = self._main_loop.call_later(TICK_SECONDS, self._tick)

    def _still(self) -> float:
        """How many seconds the next tick of the main loop is late."""
        return max(time.monotonic() - self._ticks_at - TICK_SECONDS, 0.0)

    # everything below runs in the thread

    def _keep(self, started: asyncio.Future[None], called_off: threading.Event) -> None:
        """Send heartbeats until called off. The lease outlives an error in this loop."""
        while not called_off.is_set():
            try:
                asyncio.run(self._live(started, called_off))
                break
            except Exception as error:
                self._log.record(error)
                called_off.wait(HEARTBEAT_RETRY_DELAY)

    async def _live(self, started: asyncio.Future[None], called_off: threading.Event) -> None:
        loop, ending = asyncio.get_running_loop(), asyncio.Event()

        def stop() -> None:
            with suppress(RuntimeError):  # the thread has ended by itself
                loop.call_soon_threadsafe(ending.set)

        self._stop = stop
        if called_off.is_set():
            return
        try:
            store = await self._open_store()
        except BaseException as error:
            if self._lease.owner is not None:
                raise
            self._tell(started, error)
            return
        try:
            await self._beat(store, started, ending)
            await self._leave(store)
        finally:
            with suppress(Exception):
                await store.close()

    async def _beat(self, store: Store, started: asyncio.Future[None], ending: asyncio.Event) -> None:
        try:
            if self._lease.owner is None:
                await begin_lease(store, self._lease)
        except BaseException as error:
            self._tell(started, error)
            return
        # At once, because a heartbeat also locks the worker's name, and tells it what it has to do for others.
        next_beat = time.monotonic() + (HEARTBEAT_INTERVAL if await self._beat_safely(store) else HEARTBEAT_RETRY_DELAY)
        self._tell(started, None)
        while not ending.is_set():
            waits_since = time.monotonic()
            await wait_for_event(ending, TICK_SECONDS)
            if time.monotonic() - waits_since > PAUSE_SECONDS:  # the thread was suspended too, so the whole process was
                self._ticks_at = time.monotonic()
            await self._look_at_loop(store)
            is_due = time.monotonic() >= next_beat or self._lease.owner is None
            if is_due and not self._is_stuck and not ending.is_set():
                next_beat = time.monotonic() + (
                    HEARTBEAT_INTERVAL if await self._beat_safely(store) else HEARTBEAT_RETRY_DELAY
                )

    async def _beat_safely(self, store: Store) -> bool:
        lag, self._loop_lag = max(self._loop_lag, self._still()), 0.0

        async def send(owner: str) -> int | None:
            return await self._write(store, lambda one: one.workers.heartbeat(owner, loop_lag=lag))

        try:
            is_renewed = await send_heartbeat(store, self._lease, self._lost, send)
        except Exception as error:
            self._log.record(error)
            return False
        if is_renewed:
            self._log.clear()
        else:
            self._log.record(self._lease.last_error or "the store does not answer")
        return is_renewed

    async def _write(self, own: Store, write: Callable[[Store], Coroutine[Any, Any, T]]) -> T:
        """Write by the main loop if that answers soon, else by the thread's `own` store. Both may happen."""
        is_free = (self._given is None or self._given.done()) and not self._main_loop.is_closed()
        if self._shared is not None and is_free:
            self._given = asyncio.run_coroutine_threadsafe(write(self._shared), self._main_loop)
            answer: asyncio.Future[T] = asyncio.wrap_future(self._given)
            answer.add_done_callback(lambda done: done.cancelled() or done.exception())  # a late error is of no use
            await asyncio.wait({answer}, timeout=MAIN_LOOP_SECONDS)
            if answer.done() and not answer.cancelled() and answer.exception() is None:
                await own.close()  # it connects again when it is used
                return answer.result()
        return await write(own)

    def _lost(self, owner: str) -> None:
        self._call_main(lambda: self._on_lost(owner))

    def _tell(self, started: asyncio.Future[None], error: BaseException | None) -> None:
        def answer() -> None:
            if started.done():
                return
            if error is None:
                started.set_result(None)
            else:
                started.set_exception(error if isinstance(error, Exception) else RuntimeError(repr(error)))

        self._call_main(answer)

    def _call_main(self, call: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the main loop is closed
            self._main_loop.call_soon_threadsafe(call)

    async def _leave(self, store: Store) -> None:
        owner = self._lease.owner
        self._lease.end()
        with suppress(Exception):
            if owner is not None and not self._is_stuck:
                await self._write(store, lambda one: one.workers.unregister(owner))

    async def _look_at_loop(self, store: Store) -> None:
        """Warn when the main loop is blocked, again each time the duration has doubled, and finally give it up."""
        still = self._still()
        if still < WARN_AFTER_SECONDS:
            self._warned_at = 0.0
            return
        if still >= 2 * self._warned_at:
            self._warned_at = still
            self._warn(still)
        if still >= GIVE_UP_AFTER_SECONDS and not self._is_stuck:
            await self._give_up(store)

    def _warn(self, still: float) -> None:
        frame = self._main_frame()
        culprit = self._culprit(frame)
        what = f"run {culprit[0]} ({culprit[1]})" if culprit else "something"
        stack = "".join(traceback.format_stack(frame, STACK_FRAMES)) if frame is not None else "(no stack)"
        logger.warning(
            "%s has blocked the event loop for %.1f s; its lease is kept, but nothing else moves. Stack:\n%s",
            what,
            still,
            stack,
        )

    def _main_frame(self) -> FrameType | None:
        """Where the main thread is."""
        return sys._current_frames().get(self._main_thread)  # pyright: ignore[reportPrivateUsage]

    def _culprit(self, frame: FrameType | None) -> tuple[str, str] | None:
        return self._blame(*_running(self._main_loop, frame))

    async def _give_up(self, store: Store) -> None:
        self._is_stuck = True
        owner, culprit = self._lease.owner, self._culprit(self._main_frame())
        logger.critical("the event loop has stood still for %.0f s: its runs are given up", GIVE_UP_AFTER_SECONDS)
        with suppress(Exception):
            if owner is not None and culprit is not None:
                await store.workers.set_blocking_run(owner, culprit[0])
        if self._exits_when_stuck:
            stop_subprocesses()
            os._exit(EXIT_STUCK)


def _running(loop: asyncio.AbstractEventLoop, frame: FrameType | None) -> tuple[Context | None, str | None]:
    """What the loop executes, seen from another thread: the context variables and the name of the task.

    The context is found in the frame of `Handle._run`. A loop written in C has no such frame; there the task is asked.
    """
    while frame is not None:
        if frame.f_code.co_name == "_run" and isinstance(handle := frame.f_locals.get("self"), asyncio.Handle):
            return getattr(handle, "_context", None), None
        frame = frame.f_back
    with suppress(Exception):
        task: Any = asyncio.current_task(loop)
        # `get_context` came with Python 3.12
        return getattr(task, "get_context", lambda: None)(), task.get_name()
    return None, None
