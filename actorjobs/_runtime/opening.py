"""Open a runtime in the background while its database is unavailable."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager

from anyio import CancelScope

from actorjobs._jobs.dispatch.routing import Dispatcher, close_dispatcher, open_dispatcher
from actorjobs._store.sql.diagnostics import UnsupportedTopology
from actorjobs._support.url_source import BrokerUrlUnavailable
from actorjobs._tasks import start_task
from actorjobs.errors import ActorJobsError, StorePermissionDenied, StoreUnavailable

logger = logging.getLogger("actorjobs.runtime")

RECONNECT_SECONDS = 1.0

_Action = Callable[[], Awaitable[object]]


class RetryingOpener:
    """The implementation of `Runtime.when_reachable` and `embed_worker`."""

    def __init__(self) -> None:
        self.error: ActorJobsError | None = None
        """The error that is keeping the runtime from opening."""
        self._retry_task: asyncio.Task[None] | None = None

    @asynccontextmanager
    async def open(self, runtime: Dispatcher, open_runtime: _Action, close_runtime: _Action) -> AsyncGenerator[None]:
        """Enter the block after the first attempt, and retry in the background if it failed."""
        await self._attempt(runtime, open_runtime)
        try:
            yield
        finally:
            await self.stop_retrying()
            self.error = None
            await close_runtime()
            close_dispatcher(runtime)

    async def switch_to(self, runtime: Dispatcher, open_runtime: _Action) -> None:
        """Continue with another action, inside the block of `open`.

        During an outage, this returns without an attempt. The retries run in a copy of
        the caller's context.
        """
        await self.stop_retrying()
        if self.error is None:
            await self._attempt(runtime, open_runtime)
        else:
            self._start_retrying(runtime, open_runtime)

    async def stop_retrying(self) -> None:
        task = self._retry_task
        self._retry_task = None
        if task is not None:
            task.cancel()
            with CancelScope(shield=True):
                await asyncio.wait({task})

    async def _attempt(self, runtime: Dispatcher, open_runtime: _Action) -> None:
        try:
            await open_runtime()
        except StorePermissionDenied:
            raise
        except (StoreUnavailable, BrokerUrlUnavailable) as error:
            self._record_error(runtime, error)
            self._start_retrying(runtime, open_runtime)

    def _record_error(self, runtime: Dispatcher, error: ActorJobsError) -> None:
        if type(error) is not type(self.error):
            logger.error("Cannot open the runtime yet, retrying: %s", error)
        self.error = error
        open_dispatcher(runtime)

    def _start_retrying(self, runtime: Dispatcher, open_runtime: _Action) -> None:
        self._retry_task = start_task(self._retry(runtime, open_runtime), name="actorjobs opening")

    async def _retry(self, runtime: Dispatcher, open_runtime: _Action) -> None:
        while True:
            await asyncio.sleep(RECONNECT_SECONDS)
            try:
                await open_runtime()
            except Exception as error:
                # `SchemaOutdated` is retried too, because a migration may be under way.
                if isinstance(error, ActorJobsError) and not isinstance(error, UnsupportedTopology):
                    self._record_error(runtime, error)
                    continue
                self.error = None
                logger.exception("Failed to open the runtime. Restart the application.")
                return
            else:
                logger.info("The store is available and the runtime is open.")
                return
