"""Report a worker's health locally, and publish it for `actorjobs doctor`."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from actorjobs._codec.redaction import Redactor
from actorjobs._engine.executor import Executor
from actorjobs._engine.pool import Pool
from actorjobs._model.actors import ActorStatus
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.store import Store
from actorjobs._worker.liveness.lease import Lease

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
        self._clock = self.executor.services.clock
        self._published = self.metadata
        self._published_owner: str | None = None
        self._published_at = -math.inf
        self._may_write_early = True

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
        """Write the status to the worker's row if it has changed.

        Actors can restart constantly, so changes to them and to the unavailable queues
        are written at most once per heartbeat interval. As an exception, one change in
        a queue's availability can be written early, in return for a skipped interval.
        """
        owner = self.lease.owner
        if owner is None:
            return
        metadata = self._build_metadata()
        interval = self.lease.timing.heartbeat_interval
        elapsed = self._clock.monotonic() - self._published_at
        if elapsed >= 2 * interval:
            self._may_write_early = True
        if owner != self._published_owner or _without_actors(metadata) != _without_actors(self._published):
            await self._write(owner, metadata)
        elif elapsed >= interval:
            if metadata != self._published:
                await self._write(owner, metadata)
        elif self._may_write_early and metadata.unavailable_queues.keys() != self._published.unavailable_queues.keys():
            await self._write(owner, metadata)
            self._may_write_early = False

    async def _write(self, owner: str, metadata: WorkerMetadata) -> None:
        await self.store.workers.update_metadata(owner, metadata)
        self._published = metadata
        self._published_owner = owner
        self._published_at = self._clock.monotonic()

    def _build_metadata(self) -> WorkerMetadata:
        held = sorted(self.executor.held_runs)[:MAX_HELD_RUNS]
        return replace(
            self.metadata,
            queues={pool.queue: pool.load.concurrency for pool in self.pools},
            unavailable_queues={queue: _redact(reason) for queue, reason in self._unavailable_queues.items()},
            actors=self._describe_actors(),
            errors=dict(self.errors()),
            held_runs={run_id: self.executor.running[run_id].claim.job for run_id in held},
        )

    def _describe_actors(self) -> dict[str, ActorStatus]:
        actors: dict[str, ActorStatus] = {}
        for pool in self.pools:
            status = pool.actor_status
            if status is not None:
                ready = min(status.ready, pool.load.concurrency)  # A lent slot adds an instance.
                last_error = None if status.last_error is None else _redact(status.last_error)
                actors[pool.queue] = replace(status, ready=ready, last_error=last_error)
        return actors


def _redact(error: str) -> str:
    """Redact credentials, such as `password=...`, from an error of the application."""
    return Redactor(frozenset()).text(error)


def _without_actors(metadata: WorkerMetadata) -> WorkerMetadata:
    """Remove the fields that can change with every restart of an actor."""
    return replace(metadata, actors={}, unavailable_queues={})
