"""Start and stop the components of a worker.

They start in this order and stop in reverse: heartbeat, notifications, maintenance, pools.
A component that crashes is restarted alone. One that loses its connection reconnects.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from typing import Any

from actorjobs._engine.attempt import CANCEL_GRACE_SECONDS
from actorjobs._engine.executor import Executor
from actorjobs._engine.pool import Pool
from actorjobs._engine.services import Services
from actorjobs._model.run import CancelReason
from actorjobs._tasks import start_task
from actorjobs._worker.heartbeat import Heartbeat, VirtualHeartbeat
from actorjobs._worker.lease import Lease
from actorjobs._worker.maintenance.lease_guard import cancel_work
from actorjobs._worker.maintenance.status import WorkerStatus
from actorjobs._worker.maintenance.task import Maintenance
from actorjobs._worker.subprocesses import terminate_subprocesses

logger = logging.getLogger("actorjobs.worker")


@dataclass(kw_only=True, eq=False)
class Worker:
    """The components that perform runs in this process. `build_worker` assembles them."""

    core: Services
    executor: Executor
    pools: Sequence[Pool]
    lease: Lease
    heartbeat: Heartbeat | VirtualHeartbeat
    maintenance: Maintenance
    status: WorkerStatus
    owns_process: bool
    """Whether the process exists only for this worker, as with `actorjobs worker`."""
    _started: AsyncExitStack = field(default_factory=AsyncExitStack, init=False)

    async def start(self) -> None:
        """Start the components. If one fails, stop those that have started."""
        core = self.core
        queues = [pool.queue for pool in self.pools]
        await core.store.queues.declare(queues)
        core.registry.partitions.settings = {limit.key: limit.rule for limit in await core.store.limits.settings()}
        async with AsyncExitStack() as started:
            await self.heartbeat.start()
            started.push_async_callback(self.heartbeat.stop)
            await core.notifier.listen(queues)
            started.push_async_callback(core.notifier.stop_listening)
            await self.status.publish()  # before the first claim, which may move runs to new partitions
            self.maintenance.start(started)
            for pool in self.pools:
                pool.start()
                started.push_async_callback(pool.stop)
            self._started = started.pop_all()

    async def stop(self, *, grace: float, force_stop: asyncio.Event) -> None:
        """Claim nothing more, let handlers finish for `grace` seconds or until `hurry`, then cancel them and hand their
        runs back."""
        try:
            await asyncio.gather(*(pool.fetcher.stop() for pool in self.pools))
            await self._all_idle(grace, force_stop)
            if any(pool.load.busy for pool in self.pools):  # if not, only the store is slow
                logger.info("canceling %d runs that are still at work", len(self.executor.running))
                cancel_work(self.pools, self.executor, CancelReason.SHUTDOWN)
                await self._all_idle(CANCEL_GRACE_SECONDS, force_stop)
        finally:  # also when `stop` itself is canceled
            cancel_work(self.pools, self.executor, CancelReason.SHUTDOWN)
            self.executor.abandon_all(CancelReason.SHUTDOWN)
            if self.owns_process:
                terminate_subprocesses()  # before others take their runs
            try:
                await self._all_idle(CANCEL_GRACE_SECONDS, asyncio.Event())
            finally:
                await self._started.aclose()

    async def _all_idle(self, seconds: float, hurry: asyncio.Event) -> None:
        """Wait until all pools are idle, `seconds` have passed, or `hurry` is set."""
        timed_out = asyncio.Event()
        timer = self.core.clock.call_later(seconds, timed_out.set)
        ends: list[asyncio.Future[Any]] = [
            asyncio.gather(*(pool.idle() for pool in self.pools)),
            start_task(timed_out.wait()),
            start_task(hurry.wait()),
        ]
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        finally:
            timer.cancel()
            for end in ends:
                end.cancel()
                with suppress(asyncio.CancelledError):
                    await end
