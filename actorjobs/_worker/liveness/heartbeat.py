"""Renew the worker's lease whenever a heartbeat is due."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import AsyncExitStack, suppress

from actorjobs._store.store import Store
from actorjobs._support.clock import VirtualClock
from actorjobs._worker.liveness.lease import Lease, Write
from actorjobs._worker.liveness.log_relay import LogRelay
from actorjobs._worker.liveness.loop_monitor import TICK_SECONDS, LoopMonitor
from actorjobs._worker.subprocesses import stop_subprocesses

logger = logging.getLogger("actorjobs.worker")

EXIT_STUCK = 70
START_TIMEOUT = 30.0
STOP_TIMEOUT = 10.0

OpenStore = Callable[[], Awaitable[Store]]


class Heartbeat:
    """A thread with its own event loop, so that a blocked main loop keeps its lease.

    Once the main loop is stuck, the heartbeats stop, so that its runs can be rescued.
    """

    def __init__(
        self, lease: Lease, monitor: LoopMonitor, *, open_store: OpenStore, shared: Store | None, exit_when_stuck: bool
    ) -> None:
        """Create the heartbeat. `shared` is the main loop's store, if it may be used."""
        self._lease = lease
        self._monitor = monitor
        self._open_store = open_store
        self._shared = shared
        self._exit_when_stuck = exit_when_stuck
        self._main_loop = asyncio.get_running_loop()
        self._delegated: Future[int | None] | None = None
        self._started = Future[None]()
        self._stopping = Future[None]()
        self._log_relay = LogRelay()
        self._thread = threading.Thread(target=self._run_thread, name="actorjobs-heartbeat", daemon=True)

    async def start(self) -> None:
        """Start the thread, and wait until it has acquired the lease."""
        self._started.set_running_or_notify_cancel()  # The thread can then resolve it even if this call is canceled.
        self._monitor.start()
        self._thread.start()
        try:
            async with asyncio.timeout(START_TIMEOUT):
                await asyncio.wrap_future(self._started)
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """Release the lease, and stop the thread."""
        self._stopping.set_result(None)
        self._monitor.stop()
        await asyncio.to_thread(self._thread.join, STOP_TIMEOUT)
        if self._delegated is not None:
            self._delegated.cancel()

    # The methods below run in the heartbeat thread.

    def _run_thread(self) -> None:
        self._log_relay.start()
        try:
            asyncio.run(self._run())
        except Exception as error:
            if self._started.done():
                logger.exception("The heartbeat thread failed to shut down")
            else:
                self._started.set_exception(error)
        finally:
            self._log_relay.stop()

    async def _run(self) -> None:
        stopping = asyncio.wrap_future(self._stopping)
        self._watch()
        async with AsyncExitStack() as stack:
            store = await self._open_store()
            stack.push_async_callback(store.close)
            await self._lease.acquire(store)
            stack.push_async_callback(self._lease.release, store, send=self._send)
            await self._lease.renew(store, send=self._send)  # This determines whether the worker is a leader.
            self._started.set_result(None)
            while not stopping.done():
                try:
                    if self._monitor.is_stuck:
                        await self._abandon_runs(store)
                    elif self._lease.is_due:
                        await self._lease.renew(store, send=self._send, loop_lag=self._monitor.take_peak_lag())
                except Exception:
                    logger.exception("The heartbeat failed and will be retried")
                await asyncio.wait({stopping}, timeout=min(TICK_SECONDS, self._lease.timing.check_interval))

    def _watch(self) -> None:
        """Tick independently of heartbeats, which may hang."""
        if not self._stopping.done():
            asyncio.get_running_loop().call_later(2 * TICK_SECONDS, self._watch)
            self._lease.record_activity()
            self._monitor.check()

    async def _send(self, own_store: Store, write: Write) -> int | None:
        """Write through the main loop, which saves a connection.

        If that is slow or fails, use the thread's own store, so the write may apply twice.
        """
        is_free = (self._delegated is None or self._delegated.done()) and not self._main_loop.is_closed()
        if self._shared is not None and is_free:
            self._delegated = asyncio.run_coroutine_threadsafe(write(self._shared), self._main_loop)
            future = asyncio.wrap_future(self._delegated)
            # Retrieve any late error so that asyncio does not log it.
            future.add_done_callback(lambda done: done.cancelled() or done.exception())
            await asyncio.wait({future}, timeout=self._lease.timing.retry_delay)
            if future.done() and not future.cancelled() and future.exception() is None:
                await own_store.close()  # The store reconnects on its next use.
                return future.result()
        return await write(own_store)

    async def _abandon_runs(self, store: Store) -> None:
        logger.critical(
            "The event loop has been blocked for %.0f s. Abandoning its runs.", self._monitor.take_peak_lag()
        )
        owner = self._lease.owner or ""
        with suppress(Exception):
            if culprit := self._monitor.find_culprit():
                await store.workers.set_blocking_run(owner, culprit[0])
        if self._exit_when_stuck:
            stop_subprocesses()
            self._log_relay.stop()
            os._exit(EXIT_STUCK)
        while self._monitor.is_stuck and not self._stopping.done():
            self._lease.check()  # The lease guard cannot run, so surrender from here.
            await asyncio.sleep(TICK_SECONDS)
        await store.workers.set_blocking_run(owner, None)


class VirtualHeartbeat:
    """The heartbeat on a virtual clock, which is checked each time the clock has moved.

    Heartbeats set no timers, so a month passes in one step. To the lease, a long step is
    a pause of all workers, which it survives as it survives system sleep.
    """

    def __init__(self, lease: Lease, store: Store, clock: VirtualClock) -> None:
        self._lease = lease
        self._store = store
        self._clock = clock

    async def start(self) -> None:
        await self._lease.acquire(self._store)
        await self._beat()
        self._remove_hook = self._clock._add_move_hook(self._beat)  # pyright: ignore[reportPrivateUsage]

    async def _beat(self) -> None:
        if self._lease.is_due:
            await self._lease.renew(self._store)

    async def stop(self) -> None:
        self._remove_hook()
        await self._lease.release(self._store)
