"""Follow the live handlers of each pool, and check their number."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

import actorjobs as aj
from actorjobs._engine.attempt import Slot
from actorjobs._engine.crew import Crew
from actorjobs._engine.mailbox import WaitingClaim
from actorjobs._engine.pool import Pool
from tests.simulation.invariants import check_pool
from tests.simulation.ledger import Handler
from tests.simulation.service import Service
from tests.support.fleet import Host


class PoolMonitor:
    def __init__(self, service: Service) -> None:
        self._service = service
        self._handlers = defaultdict[tuple[Host, str], list[Handler]](list)
        """The live handlers of each worker and queue."""
        self._concurrencies: dict[str, int] = {}
        """The concurrency of the pool that last took each run, at that time."""

    @contextmanager
    def record_concurrencies(self) -> Generator[None]:
        """Read a pool's concurrency when an actor takes a run, because it can change before the handler is called."""
        perform = Pool._perform

        async def record(pool: Pool, crew: Crew, waiting: WaitingClaim, slot: Slot) -> None:
            for run in (waiting.claim, *waiting.claim.followers):
                self._concurrencies[run.run_id] = pool.load.concurrency
                self._service.ledger.started[run.job, run.tenant or ""].add(run.run_id)
            await perform(pool, crew, waiting, slot)

        with patch.object(Pool, "_perform", record):
            yield

    async def track_handler(self, ctx: aj.JobContext, call_next: Callable[[aj.JobContext], Awaitable[Any]]) -> Any:
        """Count a handler as live while this middleware runs."""
        handlers = self._handlers[ctx.app, ctx.queue]
        handler = Handler(ctx.job, self._concurrencies[ctx.run_id])
        handlers.append(handler)
        check_pool(self._service.ledger, handlers)
        try:
            return await call_next(ctx)
        finally:
            handlers.remove(handler)
