"""The heartbeat thread, which renews the worker's lease from its own event loop.

The thread normally sends each heartbeat through the main event loop, on a connection
that the worker already has. If that fails or is slow, the thread opens its own
connection, so a job that blocks the main loop does not lose its lease.

The thread is also a watchdog for the main loop. It logs the run that is blocking the
loop, and after five minutes it stops renewing the lease so that other workers can
rescue the runs.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import sys
import threading
import time
import traceback
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from dataclasses import replace
from functools import partial
from types import FrameType
from typing import Any, TypeVar

from actorjobs._store import Store
from actorjobs._support.clock import Clock
from actorjobs._support.subprocesses import stop_subprocesses
from actorjobs._tasks import ErrorLog, wait_for_event
from actorjobs._worker.lease import Lease, LockFile, new_owner_id, new_worker
from actorjobs.errors import ActorJobsError, StoreUnavailable

logger = logging.getLogger("actorjobs.worker")

TICK_SECONDS = 0.25
WARN_AFTER_SECONDS = 1.0
STUCK_AFTER_SECONDS = 300.0
PROCESS_PAUSE_SECONDS = 60.0
EXIT_STUCK = 70
STACK_FRAMES = 8
"""The number of innermost frames to log for a blocked event loop."""
START_TIMEOUT_SECONDS = 30.0
STALL_SECONDS = 0.5
"""A delay of the thread or of a heartbeat that would endanger the shortest lease."""
STEADY_SECONDS = 30.0
"""The time without a stall after which a draining worker may shorten its lease."""

T = TypeVar("T")

OpenStore = Callable[[], Awaitable[Store]]
SendHeartbeat = Callable[[str], Awaitable[int | None]]
FindBlockingRun = Callable[[Context | None, str | None], tuple[str, str] | None]
"""A function that maps a task's context or name to its run ID and job name."""


async def send_heartbeat(
    store: Store, lease: Lease, on_lost: Callable[[str], None], send: SendHeartbeat | None = None
) -> bool:
    """Send one heartbeat, and return whether it succeeded.

    `send(owner)`, if provided, replaces the store's heartbeat call. A process that has
    been declared dead starts a new lease.
    """
    owner = lease.owner
    if owner is None:
        await begin_lease(store, lease)
        return True
    sent_at = lease.now()
    try:
        rank = await (send or partial(store.workers.heartbeat, lease=lease.timing.seconds))(owner)
    except StoreUnavailable as error:
        checked_at = lease.now()
        if await _is_only_worker(store, lease):
            lease.record_renewal(checked_at)
        lease.last_error = str(error)
        return False
    if rank is not None:
        lease.record_renewal(sent_at)
        lease.rank = rank
        lease.last_error = None
        return True
    lease.end()
    on_lost(owner)
    await begin_lease(store, lease)
    return True


async def begin_lease(store: Store, lease: Lease) -> None:
    """Register this process under a new owner ID."""
    lock = LockFile(new_owner_id())
    worker = replace(new_worker(lock.path), lease=lease.timing.seconds, is_draining=lease.reports_draining)
    try:
        await store.workers.register(worker)
    except BaseException:
        lock.release()
        raise
    lease.start_new(worker, lock)


async def _is_only_worker(store: Store, lease: Lease) -> bool:
    """Return whether the store is readable and lists no other active worker.

    In that case, no worker can have declared this worker dead, even though the
    heartbeat could not be written. This happens when another process keeps a SQLite
    file locked.
    """
    with suppress(ActorJobsError):
        return [worker.id for worker in await store.workers.list() if not worker.is_dead] == [lease.owner]
    return False


class VirtualHeartbeat:
    """The lease holder for a virtual clock, on which a lease never expires."""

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
    """The heartbeat thread. `start` returns once the lease is registered."""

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
        shorten_lease: Callable[[], bool] = lambda: False,
    ) -> None:
        """Create the heartbeat.

        `shared` is the main loop's store, if heartbeats may be sent through it.
        While the worker drains, `shorten_lease()` is called after each heartbeat, and
        returns whether it has just shortened the lease.
        """
        self._shorten_lease = shorten_lease
        self._shared = shared
        self._delegated_write: Future[Any] | None = None
        """The last write that was delegated to the main loop."""
        self._lease = lease
        self._open_store = open_store
        self._clock = clock
        self._on_lost = on_lost
        self._find_blocking_run = find_blocking_run
        self._exit_when_stuck = exit_when_stuck
        self._log = ErrorLog(logger, failed="Failed to renew the lease", recovered="Lease renewal has recovered")
        self._thread: threading.Thread | None = None
        self._stop: Callable[[], object] = lambda: None
        self._stop_requested = threading.Event()
        self._last_tick_at = 0.0
        self._loop_lag = 0.0
        self._tick_timer: asyncio.TimerHandle | None = None
        self._warned_lag = 0.0
        self._is_stuck = False
        self._stalled_at = -math.inf

    @property
    def is_running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    @property
    def last_error(self) -> str | None:
        """The error from the latest heartbeat, or `None` if it succeeded."""
        return self._log.last_error

    async def start(self) -> None:
        if self.is_running:
            return
        self._main_loop = asyncio.get_running_loop()
        self._main_thread = threading.get_ident()
        self._is_stuck = False
        started: asyncio.Future[None] = self._main_loop.create_future()
        stop_requested = threading.Event()
        self._stop_requested = stop_requested
        self._last_tick_at = time.monotonic()
        self._tick()
        self._thread = threading.Thread(
            target=lambda: self._run_thread(started, stop_requested), name="actorjobs-heartbeat", daemon=True
        )
        self._thread.start()
        try:
            async with asyncio.timeout(START_TIMEOUT_SECONDS):
                await started
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """End the lease. Other workers may rescue any runs still claimed under it."""
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        thread = self._thread
        self._thread = None
        if thread is not None:
            self._stop_requested.set()  # A thread that has only just started has not set `_stop` yet.
            self._stop()
            await asyncio.to_thread(thread.join, 10.0)
        if self._delegated_write is not None:
            self._delegated_write.cancel()

    def _tick(self) -> None:
        self._loop_lag = max(self._loop_lag, self._current_lag())
        self._last_tick_at = time.monotonic()
        self._tick_timer = self._main_loop.call_later(TICK_SECONDS, self._tick)

    def _current_lag(self) -> float:
        """Return the number of seconds by which the main loop's next tick is late."""
        return max(time.monotonic() - self._last_tick_at - TICK_SECONDS, 0.0)

    # The methods below run in the heartbeat thread.

    def _run_thread(self, started: asyncio.Future[None], stop_requested: threading.Event) -> None:
        """Send heartbeats until stopped, keeping the lease across errors."""
        while not stop_requested.is_set():
            try:
                asyncio.run(self._run_loop(started, stop_requested))
                break
            except Exception as error:
                self._log.record(error)
                stop_requested.wait(self._lease.timing.retry_delay)

    async def _run_loop(self, started: asyncio.Future[None], stop_requested: threading.Event) -> None:
        loop = asyncio.get_running_loop()
        stopping = asyncio.Event()

        def stop() -> None:
            with suppress(RuntimeError):  # The thread has already exited.
                loop.call_soon_threadsafe(stopping.set)

        self._stop = stop
        self._watch_for_stalls(time.monotonic())
        if stop_requested.is_set():
            return
        try:
            store = await self._open_store()
        except BaseException as error:
            if self._lease.owner is not None:
                raise
            self._report_start(started, error)
            return
        try:
            await self._send_heartbeats(store, started, stopping)
            await self._unregister(store)
        finally:
            with suppress(Exception):
                await store.close()

    async def _send_heartbeats(self, store: Store, started: asyncio.Future[None], stopping: asyncio.Event) -> None:
        try:
            if self._lease.owner is None:
                await begin_lease(store, self._lease)
        except BaseException as error:
            self._report_start(started, error)
            return
        # Send the first heartbeat immediately, because it also locks the worker's name
        # and returns its rank, which determines whether it is a leader.
        next_heartbeat = await self._renew(store)
        self._stalled_at = -math.inf  # Connecting is slow, and no handler has run yet.
        self._report_start(started, None)
        was_draining = False
        while not stopping.is_set():
            wait_started_at = time.monotonic()
            await wait_for_event(stopping, min(TICK_SECONDS, self._lease.timing.check_interval))
            # This thread was paused too, so the whole process was suspended and the loop was not blocked.
            if time.monotonic() - wait_started_at > PROCESS_PAUSE_SECONDS:
                self._last_tick_at = time.monotonic()
            await self._check_main_loop(store)
            is_due = time.monotonic() >= next_heartbeat or self._lease.owner is None
            if (is_due or self._lease.is_draining != was_draining) and not self._is_stuck and not stopping.is_set():
                was_draining = self._lease.is_draining
                next_heartbeat = await self._renew(store)

    def _watch_for_stalls(self, due_at: float) -> None:
        """Tick independently of heartbeats, which may hang."""
        self._lease.record_activity()
        self._record_delay(due_at)
        interval = self._lease.timing.check_interval
        asyncio.get_running_loop().call_later(interval, self._watch_for_stalls, time.monotonic() + interval)

    def _record_delay(self, since: float) -> None:
        now = time.monotonic()
        if now - since > STALL_SECONDS:
            self._stalled_at = now

    @property
    def _is_steady(self) -> bool:
        """Whether the process could keep a short lease, and notice in time if it lost it."""
        return time.monotonic() - self._stalled_at > STEADY_SECONDS

    async def _renew(self, store: Store) -> float:
        """Send a heartbeat, and return the monotonic time at which the next one is due."""
        lease = self._lease
        sent_at = time.monotonic()
        timing = lease.timing if self._is_steady else lease.configured
        if not await self._try_heartbeat(store, timing.seconds):
            return sent_at + lease.timing.retry_delay
        lease.timing = timing  # Longer deadlines apply here only once other workers can see them.
        self._record_delay(sent_at)
        if not self._is_steady and timing != lease.configured:
            return await self._renew(store)
        # Without a name lock, a handler that holds the GIL would soon look like a dead worker.
        has_name_lock = any(target.workers.has_name_locks for target in (store, self._shared or store))
        if lease.is_draining and has_name_lock and self._is_steady and self._shorten_lease():
            return await self._renew(store)
        return sent_at + lease.timing.heartbeat_interval

    async def _try_heartbeat(self, store: Store, seconds: float) -> bool:
        lag = max(self._loop_lag, self._current_lag())
        self._loop_lag = 0.0
        is_draining = self._lease.reports_draining

        async def send(owner: str) -> int | None:
            return await self._write(
                store,
                lambda target: target.workers.heartbeat(owner, loop_lag=lag, lease=seconds, is_draining=is_draining),
            )

        try:
            is_renewed = await send_heartbeat(store, self._lease, self._report_lost, send)
        except Exception as error:
            self._log.record(error)
            return False
        if is_renewed:
            self._log.clear()
        else:
            self._log.record(self._lease.last_error or "The store is unavailable.")
        return is_renewed

    async def _write(self, thread_store: Store, write: Callable[[Store], Coroutine[Any, Any, T]]) -> T:
        """Write through the main loop, falling back to the thread's own store.

        The fallback is used if the main loop is slow or its write fails, so the write
        may be applied twice.
        """
        is_free = (self._delegated_write is None or self._delegated_write.done()) and not self._main_loop.is_closed()
        if self._shared is not None and is_free:
            self._delegated_write = asyncio.run_coroutine_threadsafe(write(self._shared), self._main_loop)
            future: asyncio.Future[T] = asyncio.wrap_future(self._delegated_write)
            # Retrieve any late error so that asyncio does not log it.
            future.add_done_callback(lambda done: done.cancelled() or done.exception())
            await asyncio.wait({future}, timeout=self._lease.timing.retry_delay)
            if future.done() and not future.cancelled() and future.exception() is None:
                await thread_store.close()  # The store reconnects on its next use.
                return future.result()
        return await write(thread_store)

    def _report_lost(self, owner: str) -> None:
        self._call_main(lambda: self._on_lost(owner))

    def _report_start(self, started: asyncio.Future[None], error: BaseException | None) -> None:
        def resolve() -> None:
            if started.done():
                return
            if error is None:
                started.set_result(None)
            else:
                started.set_exception(error if isinstance(error, Exception) else RuntimeError(repr(error)))

        self._call_main(resolve)

    def _call_main(self, call: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # The main loop is closed.
            self._main_loop.call_soon_threadsafe(call)

    async def _unregister(self, store: Store) -> None:
        owner = self._lease.owner
        self._lease.end()
        with suppress(Exception):
            if owner is not None and not self._is_stuck:
                await self._write(store, lambda target: target.workers.unregister(owner))

    async def _check_main_loop(self, store: Store) -> None:
        """Warn if the main loop is blocked, and eventually abandon its runs.

        The warning is repeated each time the blocked time doubles.
        """
        lag = self._current_lag()
        if lag < WARN_AFTER_SECONDS:
            self._warned_lag = 0.0
            return
        if lag >= 2 * self._warned_lag:
            self._warned_lag = lag
            self._warn(lag)
        if lag >= STUCK_AFTER_SECONDS and not self._is_stuck:
            await self._abandon_runs(store)

    def _warn(self, lag: float) -> None:
        frame = self._main_frame()
        culprit = self._find_culprit(frame)
        subject = f"Run {culprit[0]} ({culprit[1]})" if culprit else "Unidentified code"
        stack = "".join(traceback.format_stack(frame, STACK_FRAMES)) if frame is not None else "(no stack)"
        logger.warning(
            "%s has blocked the event loop for %.1f s. The lease is still being renewed, but no other task can run. "
            "Stack:\n%s",
            subject,
            lag,
            stack,
        )

    def _main_frame(self) -> FrameType | None:
        """Return the main thread's current frame."""
        return sys._current_frames().get(self._main_thread)  # pyright: ignore[reportPrivateUsage]

    def _find_culprit(self, frame: FrameType | None) -> tuple[str, str] | None:
        return self._find_blocking_run(*_inspect_loop(self._main_loop, frame))

    async def _abandon_runs(self, store: Store) -> None:
        self._is_stuck = True
        owner = self._lease.owner
        culprit = self._find_culprit(self._main_frame())
        logger.critical("The event loop has been blocked for %.0f s. Abandoning its runs.", STUCK_AFTER_SECONDS)
        with suppress(Exception):
            if owner is not None and culprit is not None:
                await store.workers.set_blocking_run(owner, culprit[0])
        if self._exit_when_stuck:
            stop_subprocesses()
            os._exit(EXIT_STUCK)


def _inspect_loop(loop: asyncio.AbstractEventLoop, frame: FrameType | None) -> tuple[Context | None, str | None]:
    """Return the context and name of the task running on another thread's loop.

    The context is read from the frame of `Handle._run`. A loop written in C has no such
    frame, so its current task is used instead.
    """
    while frame is not None:
        if frame.f_code.co_name == "_run":
            handle = frame.f_locals.get("self")
            if isinstance(handle, asyncio.Handle):
                return getattr(handle, "_context", None), None
        frame = frame.f_back
    with suppress(Exception):
        task: Any = asyncio.current_task(loop)
        # `Task.get_context` was added in Python 3.12.
        return getattr(task, "get_context", lambda: None)(), task.get_name()
    return None, None
