"""Report a worker's health locally, and publish it for `actorjobs doctor`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from actorjobs._engine.executor import Executor
from actorjobs._engine.pool import Pool
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.store import Store
from actorjobs._worker.recovery.lease import Lease

MAX_HELD_RUNS = 1000
"""The maximum number of held runs to publish, which bounds the size of the row."""


class WorkerStatus:
    """The current errors of a worker's components."""

    def __init__(
        self,
        store: Store,
        lease: Lease,
        pools: Sequence[Pool],
        executor: Executor,
        *,
        metadata: WorkerMetadata,
        errors: Callable[[], Mapping[str, str]],
    ) -> None:
        """Create the status.

        `metadata` holds the fields that never change. `errors()` returns the current
        errors by component.
        """
        self._store = store
        self._lease = lease
        self._pools = pools
        self._executor = executor
        self._metadata = metadata
        self._errors = errors
        self._published: tuple[str, WorkerMetadata] | None = None

    @property
    def health(self) -> dict[str, str]:
        """All current errors, by component. Empty if the worker is healthy."""
        errors = dict(self._errors()) | {f"queue {queue}": error for queue, error in self._unavailable_queues.items()}
        if self._lease.claiming_owner is None:
            cause = self._lease.last_error or "The store is unavailable."
            errors["lease"] = f"Not renewed for {self._lease.age:.0f} s: {cause}"
        return errors

    @property
    def failing_queues(self) -> dict[str, str]:
        """The errors of the queues whose actors keep failing to start."""
        return {
            pool.queue: pool.unavailable_reason
            for pool in self._pools
            if pool.is_failing and pool.unavailable_reason is not None
        }

    @property
    def _unavailable_queues(self) -> dict[str, str]:
        return {pool.queue: pool.unavailable_reason for pool in self._pools if pool.unavailable_reason is not None}

    async def publish(self) -> None:
        """Write the status to the worker's row if it has changed."""
        queues = {pool.queue: pool.load.concurrency for pool in self._pools}
        held = sorted(self._executor.held_runs)[:MAX_HELD_RUNS]
        held_runs = {run_id: self._executor.running[run_id].claim.job for run_id in held}
        metadata = replace(
            self._metadata,
            queues=queues,
            unavailable_queues=self._unavailable_queues,
            errors=dict(self._errors()),
            held_runs=held_runs,
        )
        owner = self._lease.owner
        if owner is not None and self._published != (owner, metadata):
            await self._store.workers.update_metadata(owner, metadata)
            self._published = (owner, metadata)
