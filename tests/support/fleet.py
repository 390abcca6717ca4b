"""Several real workers on one store and one virtual clock, with faults on demand.

A worker reaches the outside only through its clock and its database, so faults are
injected there. A handler finds its `Host` in `ctx.app`. It should wait with
`ctx.app.clock.sleep()`, because nothing else stops when its worker is frozen or killed.
"""

from __future__ import annotations

import asyncio
import math
import os
from collections.abc import Awaitable, Callable, Collection
from contextlib import AsyncExitStack, nullcontext
from datetime import datetime
from functools import partial
from typing import Any, Self

import pytest

import actorjobs as aj
from actorjobs._model.lease import SESSION_TRUST_SECONDS
from actorjobs._support.clock import Timer, VirtualClock
from actorjobs._worker.liveness.lease import Lease
from actorjobs._worker.worker import Worker


class HostClock(VirtualClock):
    """One worker's view of the fleet's clock. Its timers are held while it is frozen."""

    def __init__(self, shared: VirtualClock) -> None:
        super().__init__()
        self._shared = shared
        self.is_frozen = False

    def now(self) -> datetime:
        return self._shared.now()

    def monotonic(self) -> float:
        return self._shared.monotonic()

    def call_later(self, seconds: float, callback: Callable[[], object]) -> Timer:
        def fire() -> None:
            if self.is_frozen:
                timers.append(VirtualClock.call_later(self, 0, callback))
            else:
                callback()

        timers = _Timers([self._shared.call_later(seconds, fire)])
        return timers

    def thaw(self) -> None:
        self.is_frozen = False
        self._fire()

    def _add_move_hook(self, hook: Callable[[], Awaitable[None]]) -> Callable[[], None]:
        return self._shared._add_move_hook(lambda: asyncio.sleep(0) if self.is_frozen else hook())


class _Timers(list[Timer]):
    def cancel(self) -> None:
        for timer in self:
            timer.cancel()


class Host:
    """A worker, and the faults that can happen to it."""

    runtime: aj.Runtime

    def __init__(self, fleet: Fleet) -> None:
        self.clock = HostClock(fleet.clock)
        self.is_killed = False
        self.fleet = fleet
        self._is_connected = True
        self._thawed_at: float | None = None
        self._thawed = asyncio.Event()
        self._frozen = asyncio.Event()

    @property
    def worker(self) -> Worker:
        worker = self.runtime._session.worker
        assert worker is not None
        return worker

    @property
    def lease(self) -> Lease:
        return self.worker.lease

    @property
    def is_healthy(self) -> bool:
        return self._is_connected and not self.clock.is_frozen

    @property
    def has_overslept(self) -> bool:
        """Whether it is thawing after its lease has expired, so a handler may continue before it is canceled."""
        return self._thawed_at == self.clock.monotonic() and self.lease.age > self.lease.timing.seconds

    def kill(self) -> None:
        """Stop the worker for good, without any cleanup. Its database session stays open."""
        self.is_killed = True
        self.freeze()
        if self.lease._lock_file is not None:
            self.lease._lock_file.close()

    async def crash(self) -> None:
        """Kill the worker from one of its handlers. This never returns."""
        self.kill()
        await asyncio.Event().wait()

    def freeze(self) -> None:
        self.clock.is_frozen = True
        self._thawed.clear()
        self._frozen.set()
        self.fleet.watch(self)

    def thaw(self) -> None:
        self._thawed_at = self.clock.monotonic()
        self._frozen.clear()
        self._thawed.set()
        self.clock.thaw()
        self.fleet.watch(self)

    def disconnect(self) -> None:
        self._is_connected = False
        self.fleet.watch(self)

    def reconnect(self) -> None:
        self._is_connected = True
        self.fleet.watch(self)

    async def transact(self, call: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any) -> Any:
        if self.clock.is_frozen:
            await self._thawed.wait()
        if not self._is_connected:
            raise aj.StoreUnavailable("The connection was refused.")
        return await call(*args, **kwargs)

    async def settle(self, check_for_work: bool) -> None:
        """Wait until the worker is idle, or until a handler kills or freezes it."""
        if not self.clock.is_frozen:
            waits = [asyncio.ensure_future(wait) for wait in (self._settle(check_for_work), self._frozen.wait())]
            done, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            for wait in pending:
                wait.cancel()
            await asyncio.gather(*done)

    async def _settle(self, check_for_work: bool) -> None:
        await self.clock._settle(check_for_work)
        if check_for_work and self.runtime.is_open and await self._poll_waits():
            await self.clock._settle(False)

    async def _poll_waits(self) -> bool:
        """Perform the real-time polls of waiting handlers now, and return whether there were any."""
        lender = self.worker.lender
        if not lender._is_active:
            return False
        await self.runtime._session._results._poll_due(math.inf)
        lender._changed.set()
        return True

    async def close(self) -> None:
        self._is_connected = True
        self._thawed.set()
        await self.runtime.close()


class Fleet:
    """A context manager for workers, and for a client that no fault affects.

    After each fault, the clock moves in small steps until recovery must have finished.
    At all other times, it skips ahead as usual.
    """

    steps_per_lease = 15

    def __init__(self, store: str, *jobs: Any, same_host: bool = False, **options: Any) -> None:
        """Create a fleet. With `same_host`, workers can check each other's lock files."""
        self.clock = VirtualClock()
        self.hosts: list[Host] = []
        self._options = {"store": store, "jobs": jobs, "grace": 0, **options}
        self._same_host = same_host
        self._session_seconds = 0 if store.startswith("sqlite") else SESSION_TRUST_SECONDS
        self._stack = AsyncExitStack()
        self._has_ticked = False
        self.client = aj.Runtime(clock=self.clock, **self._options)

    async def __aenter__(self) -> Self:
        patch = self._stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr("actorjobs._worker.idle.STALLED_SECONDS", 0)  # The handlers do no real I/O.
        patch.setattr("actorjobs._worker.idle.WAITING_SECONDS", 0)  # `Host.settle` polls for those that wait.
        patch.setattr("actorjobs._worker.waits.recorder.RECORD_INTERVAL", 0)
        if not self._same_host:
            patch.setattr("actorjobs._worker.liveness.lock_file.boot_id", lambda: os.urandom(18).hex())
        await self._stack.enter_async_context(self.client.client())
        self.clock._add_settle_hook(self._settle)
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self._stack.aclose()

    async def start(self, only: Collection[str] | None = None, **options: Any) -> Host:
        """Start a worker for all queues or `only` some, and let it claim whatever is due."""
        await self.clock.advance(0.001)  # Workers that start at the same time would be ranked by their random IDs.
        host = Host(self)
        host.runtime = aj.Runtime(
            **{**self._options, "clock": host.clock, "context": lambda: nullcontext(host), **options}
        )
        await host.runtime.open(only=None if only is None else dict.fromkeys(only))
        self._stack.push_async_callback(host.close)
        database = host.runtime.store._database
        vars(database).update(
            read=partial(host.transact, database.read), _run_write=partial(host.transact, database._run_write)
        )
        self.hosts.append(host)
        if any(other.clock.is_frozen for other in self.hosts):
            self.watch(host)
        await self.clock.settle()
        return host

    def watch(self, host: Host) -> None:
        """Stop the clock often enough for every phase of the host's lease to be seen."""
        lease = host.lease.timing.seconds
        step = min(lease / self.steps_per_lease, 1.0)
        # Align the steps, so that those of overlapping faults coincide.
        first = step - self.clock.monotonic() % step
        for number in range(round((1.5 * lease + self._session_seconds) / step)):
            self.clock.call_later(first + number * step, self._tick)

    def _tick(self) -> None:
        self._has_ticked = True

    async def _settle(self, after_test: bool) -> None:
        """Repeat until no worker has done anything that could give another worker work."""
        check_for_work, self._has_ticked = after_test or self._has_ticked, False
        while True:
            before = self._measure_progress()
            for host in self.hosts:
                await self._settle_host(host, check_for_work)
            if self._measure_progress() == before:
                return
            check_for_work = True

    async def _settle_host(self, host: Host, check_for_work: bool) -> None:
        await host.settle(check_for_work)

    def _measure_progress(self) -> list[object]:
        """Return a value that changes when an attempt starts or ends, or when a worker records a wait."""
        workers = [host.worker for host in self.hosts if host.runtime.is_open]
        attempts = sum(2 * pool.load.settled + pool.load.busy for worker in workers for pool in worker.pools)
        return [attempts, *(set(worker.lender._recorder._confirmed) for worker in workers)]
