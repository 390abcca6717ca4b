"""Report a worker's health locally, and publish it for `actorjobs doctor`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from actorjobs._engine.executor import Executor
from actorjobs._engine.pool import Pool
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.store import Store
from actorjobs._worker.recovery.lease import Lease

MAX_HELD_RUNS = 1000
"""The maximum number of held runs to publish, which bounds the size of the row."""


@dataclass(eq=False, repr=False)
class WorkerStatus:
    """The current errors of a worker's components."""

    store: Store
    lease: Lease
    pools: Sequence[Pool]
    executor: Executor
    metadata: WorkerMetadata
    """The fields that never change."""
    errors: Callable[[], Mapping[str, str]]
    """A function that returns the current errors, by component."""

    def __post_init__(self) -> None:
        self._published: tuple[str, WorkerMetadata] | None = None

    @property
    def health(self) -> dict[str, str]:
        """All current errors, by component. Empty if the worker is healthy."""
        errors = dict(self.errors()) | {f"queue {queue}": error for queue, error in self._unavailable_queues.items()}
        if self.lease.claiming_owner is None:
            cause = self.lease.last_error or "The store is unavailable."
            errors["lease"] = f"Not renewed for {self.lease.age:.0f} s: {cause}"
        return errors

    @property
    def failing_queues(self) -> dict[str, str]:
        """The errors of the queues whose actors keep failing to start."""
        return {
            pool.queue: pool.unavailable_reason
            for pool in self.pools
            if pool.is_failing and pool.unavailable_reason is not None
        }

    @property
    def _unavailable_queues(self) -> dict[str, str]:
        return {pool.queue: pool.unavailable_reason for pool in self.pools if pool.unavailable_reason is not None}

    async def publish(self) -> None:
        """Write the status to the worker's row if it has changed."""
        queues = {pool.queue: pool.load.concurrency for pool in self.pools}
        held = sorted(self.executor.held_runs)[:MAX_HELD_RUNS]
        held_runs = {run_id: self.executor.running[run_id].claim.job for run_id in held}
        metadata = replace(
            self.metadata,
            queues=queues,
            unavailable_queues=self._unavailable_queues,
            errors=dict(self.errors()),
            held_runs=held_runs,
        )
        owner = self.lease.owner
        if owner is not None and self._published != (owner, metadata):
            await self.store.workers.update_metadata(owner, metadata)
            self._published = (owner, metadata)
