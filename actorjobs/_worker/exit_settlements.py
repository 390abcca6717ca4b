"""Defer the release of runs whose code stops only when the worker process exits."""

from __future__ import annotations

import asyncio
import logging

from actorjobs._engine.executor import Executor
from actorjobs._engine.handler_call import HandlerCall
from actorjobs._model.claims import Settlement
from actorjobs._model.run import RunState, describe_state
from actorjobs._worker.liveness.heartbeat import OpenStore
from actorjobs._worker.liveness.lease import Lease

logger = logging.getLogger("actorjobs.worker")

WRITE_TIMEOUT = 5.0


class ExitSettlements:
    """The settlements that a worker process writes as its last action.

    Stopping actors and flushing telemetry can take seconds, during which another worker
    would otherwise perform a run alongside its abandoned handler.
    """

    def __init__(self, executor: Executor, lease: Lease, open_store: OpenStore) -> None:
        self._executor = executor
        self._lease = lease
        self._open_store = open_store
        self.pending: list[Settlement] = []

    def collect(self) -> None:
        """Start deferring the settlements of the current runs, if their code is still running."""
        calls = {run_id: attempt.call for run_id, attempt in self._executor.running.items()}
        settle = self._executor.settle

        def settle_or_defer(settlement: Settlement) -> asyncio.Future[RunState | None]:
            call = calls.get(settlement.claim.run_id)
            if call is None or not _must_wait_for_exit(call):
                return settle(settlement)
            self.pending.append(settlement)
            skipped = asyncio.Future[RunState | None]()
            skipped.set_result(None)
            return skipped

        self._executor.settle = settle_or_defer

    async def write(self) -> None:
        """Record the settlements and release the lease. The process must exit next."""
        try:
            async with asyncio.timeout(WRITE_TIMEOUT):
                store = await self._open_store()  # The runtime's store is closed by now.
                states = await store.attempts.settle(self.pending, skip_locked=True)
                for settlement, state in zip(self.pending, states, strict=True):
                    if isinstance(state, RunState):
                        claim = settlement.claim
                        logger.warning(
                            "Run %s (%s) %s. Exiting to stop its handler.",
                            claim.run_id,
                            claim.job,
                            describe_state(state),
                        )
                await self._lease.release(store)
        except Exception as error:  # No error may keep the process from exiting.
            logger.warning("Failed to release the remaining runs (%s). They will be rescued.", type(error).__name__)


def _must_wait_for_exit(call: HandlerCall) -> bool:
    if call.threads.is_exclusive:
        return call.is_executing
    return bool(call.threads.calls)
