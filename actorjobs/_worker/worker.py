"""Start and stop the components of a worker.

The heartbeat, notifications, maintenance tasks, and pools start in that order and stop
in reverse. A component that crashes is restarted on its own, and a component that loses
its connection reconnects.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from typing import Any

from actorjobs._brokers.notifier import RecordJob
from actorjobs._engine.executor import Executor
from actorjobs._engine.handler_call import CANCEL_GRACE_SECONDS
from actorjobs._engine.pool import Pool
from actorjobs._engine.services import Services
from actorjobs._jobs.handler.context import running_context
from actorjobs._model.run import CancelReason
from actorjobs._support import platform
from actorjobs._support.text import plural
from actorjobs._tasks import run_concurrently, start_task
from actorjobs._worker.exit_settlements import ExitSettlements
from actorjobs._worker.liveness.heartbeat import Heartbeat, VirtualHeartbeat
from actorjobs._worker.liveness.lease import Lease
from actorjobs._worker.maintenance.lease_guard import cancel_work
from actorjobs._worker.maintenance.status import WorkerStatus
from actorjobs._worker.maintenance.task import Maintenance
from actorjobs._worker.subprocesses import list_subprocesses, terminate_subprocesses
from actorjobs._worker.waits.lender import Lender

logger = logging.getLogger("actorjobs.worker")


@dataclass(kw_only=True, eq=False)
class Worker:
    """The components that perform runs in this process, assembled by `build_worker`."""

    services: Services
    executor: Executor
    pools: Sequence[Pool]
    lender: Lender
    lease: Lease
    heartbeat: Heartbeat | VirtualHeartbeat
    maintenance: Maintenance
    status: WorkerStatus
    exit_settlements: ExitSettlements
    record_job: RecordJob
    owns_process: bool
    """Whether the process exists only for this worker, as with `actorjobs worker`."""
    _started: AsyncExitStack = field(default_factory=AsyncExitStack, init=False)
    _app_subprocesses: frozenset[int] = field(default=frozenset(), init=False)
    """The processes that the application started before any handler. It must be able to stop them itself."""

    async def start(self) -> None:
        """Start the components. If one fails, stop those that have started."""
        _warn_if_threads_inherit_context()
        # The forks of an application that embeds the worker keep their signal handlers.
        platform.reset_sigterm_in_forks(None if self.owns_process else _is_in_handler)
        if self.owns_process:
            self._app_subprocesses = list_subprocesses()
        services = self.services
        queues = [pool.queue for pool in self.pools]
        await services.store.queues.declare(queues)
        services.registry.partitions.settings = await services.store.limits.overrides()
        async with AsyncExitStack() as started:
            await self.heartbeat.start()
            started.push_async_callback(self._end_lease)
            await services.notifier.listen(queues, self.record_job)
            started.push_async_callback(services.notifier.stop_listening)
            await self.status.publish()  # Publish before the first claim, which may move runs to new partitions.
            self.maintenance.start(started)
            started.push_async_callback(self._stop_pools)
            for pool in self.pools:
                pool.start()
            self.lender.task.start()
            started.push_async_callback(self.lender.stop)
            self._started = started.pop_all()

    async def stop(self, *, grace: float, force_stop: asyncio.Event) -> None:
        """Shut down gracefully.

        Stop claiming, and let handlers finish for `grace` seconds or until `force_stop`
        is set. Then cancel the remaining handlers and release their runs.
        """
        has_interrupted = True
        try:
            self.lease.drain()
            self.executor.drain()
            await asyncio.gather(*(pool.fetcher.stop() for pool in self.pools))
            await self._wait_until_idle(grace, force_stop)
            # If no pool is busy, only settlements are pending.
            has_interrupted = any(pool.load.busy for pool in self.pools)
            if has_interrupted:
                if self.owns_process:
                    self.exit_settlements.collect()
                logger.warning(
                    "Canceling %s still in flight. Interrupted runs will start again, even with attempts=1. To let "
                    "them finish, increase the grace period of %g seconds with ACTORJOBS_GRACE or Runtime(grace=...).",
                    plural(len(self.executor.running), "run"),
                    grace,
                )
                cancel_work(self.pools, self.executor, CancelReason.SHUTDOWN)
                await self._wait_until_idle(CANCEL_GRACE_SECONDS, force_stop)
        finally:  # This also runs if `stop` itself is canceled.
            cancel_work(self.pools, self.executor, CancelReason.SHUTDOWN)
            self.executor.abandon_all(CancelReason.SHUTDOWN)
            # If every handler has finished, a pool that one of them started may still be needed by the context.
            if self.owns_process and has_interrupted:
                terminate_subprocesses(self._app_subprocesses)  # Do this before other workers can claim the runs.
            try:
                await self._wait_until_idle(CANCEL_GRACE_SECONDS, asyncio.Event())
            finally:
                await self._started.aclose()

    async def _stop_pools(self) -> None:
        """Stop the pools concurrently, so that the timeouts of their actors do not add up."""
        await run_concurrently(*(pool.stop() for pool in self.pools))

    async def _end_lease(self) -> None:
        if not self.exit_settlements.pending:  # Otherwise, other workers would rescue those runs.
            await self.heartbeat.stop()

    async def _wait_until_idle(self, seconds: float, force_stop: asyncio.Event) -> None:
        """Wait up to `seconds` until all pools are idle or `force_stop` is set."""
        timed_out = asyncio.Event()
        timer = self.services.clock.call_later(seconds, timed_out.set)
        waiters: list[asyncio.Future[Any]] = [
            asyncio.gather(*(pool.wait_until_idle() for pool in self.pools)),
            start_task(timed_out.wait()),
            start_task(force_stop.wait()),
        ]
        try:
            # The real timeout applies if a test closes the runtime and no longer advances its virtual clock.
            await asyncio.wait(waiters, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            timer.cancel()
            for waiter in waiters:
                waiter.cancel()
                with suppress(asyncio.CancelledError):
                    await waiter


def _warn_if_threads_inherit_context() -> None:
    if getattr(sys.flags, "thread_inherit_context", False):
        logger.warning(
            "Python's thread_inherit_context flag is set, so a pool thread keeps the context of the run that started "
            "it, and an overlapping run that uses the thread can see the wrong tenant. Use asyncio.to_thread() "
            "instead of run_in_executor(), or start Python with -X thread_inherit_context=0."
        )


def _is_in_handler() -> bool:
    return running_context() is not None
