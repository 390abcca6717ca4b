"""Configure limits on a store, and claim runs as a worker does."""

from __future__ import annotations

from typing import Any

import pytest

from actorjobs._jobs.definition import Definition
from actorjobs._jobs.limits.partitions import Partitions
from actorjobs._jobs.options.limits import Limit, rule_to_json
from actorjobs._jobs.options.queue import Queue
from actorjobs._model.claims import Claim, ClaimRequest, ClaimResult
from actorjobs._model.run import Envelope
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.store import Store
from tests.store.conformance.features.limits import OTHER
from tests.store.conformance.support import JOB, OWNER, QUEUE, envelope, worker
from tests.store.support import define

JOBS = {JOB: 1, OTHER: 1}
OTHER_QUEUE = "other"


def use_limits(store: Store, *limits: Limit, job: Definition | None = None, **queue: Any) -> Partitions:
    """Apply limits to `JOB`, and options to its queue. `OTHER` has no limits of its own."""
    jobs = {JOB: job or define(limits=limits), OTHER: define(OTHER)}
    partitions = Partitions(jobs, {QUEUE: Queue(**queue), OTHER_QUEUE: Queue()})
    store.use_partitions(partitions)
    return partitions


async def start_worker(store: Store, *limits: Limit, owner: str = OWNER, **options: Any) -> None:
    """Call `use_limits`, and register a worker that publishes the limits."""
    partitions = use_limits(store, *limits, **options)
    rules = {key: rule_to_json(rule) for key, rule in partitions.declared.items()}
    metadata = WorkerMetadata(jobs=JOBS, queues={QUEUE: 1}, limits=rules, partitions=partitions.layouts())
    await store.workers.register(worker(owner))
    await store.workers.update_metadata(owner, metadata)


def for_customer(customer: str | None, units: int = 1, **fields: Any) -> Envelope:
    return envelope(payload={"customer": customer, "units": units}, **fields)


async def claim_once(store: Store, owner: str = OWNER, **fields: Any) -> ClaimResult:
    defaults: dict[str, Any] = {"queue": QUEUE, "jobs": JOBS, "limit": 100, "partitioned": True}
    [result] = await store.attempts.claim_due([ClaimRequest(**defaults | fields)], owner)
    return result


async def claim_all(store: Store, owner: str = OWNER, **fields: Any) -> list[Claim]:
    """Claim again for as long as the store asks for an immediate claim."""
    claims: list[Claim] = []
    for _ in range(20):
        result = await claim_once(store, owner, **fields)
        claims += result.claims
        if result.next_due != 0:
            return claims
    pytest.fail("The queue never became idle.")


async def claim_ids(store: Store, owner: str = OWNER, **fields: Any) -> list[str]:
    return [claim.run_id for claim in await claim_all(store, owner, **fields)]
