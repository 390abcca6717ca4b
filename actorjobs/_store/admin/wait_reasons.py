"""Find out why due runs are waiting, so that alerts can tell a pause from an outage."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from datetime import datetime
from enum import StrEnum
from typing import NamedTuple

from sqlalchemy import Connection, case, func, select

from actorjobs._jobs.partition_key import PartitionKey, limit_key, limit_name, limit_value
from actorjobs._store.context import StoreContext
from actorjobs._store.engine.workers import load_active_metadata
from actorjobs._store.limits.overrides import compute_usage, load_overrides
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.reports import LimitUsage
from actorjobs._store.schema.tables import queues, runs

MAX_GROUPS = 1000
"""The maximum number of groups to examine per job and version. Every run can have its own limit key."""


class WaitReason(StrEnum):
    """The reason why a due run has not started. The first one that applies is reported."""

    PAUSED = "paused"
    NO_WORKER = "no_worker"
    UNKNOWN_JOB = "unknown_job"
    LIMITED = "limited"
    QUEUED = "queued"


class _Group(NamedTuple):
    """Due runs that must all be waiting for the same reason."""

    queue: str
    job: str
    version: int
    tenant: str
    partition_key: str
    due_at: datetime

    @property
    def limit_keys(self) -> set[str]:
        # An operator's key may be missing from the partition key until a worker tries to claim the run.
        keys = {limit_key("queue", self.queue), limit_key("job", self.job)}
        if self.tenant:
            keys.add(limit_key("tenant", self.tenant))
        return keys.union(PartitionKey.parse(self.partition_key).limit_keys)


def measure_waits(
    context: StoreContext, connection: Connection, names: Collection[str]
) -> dict[tuple[str, WaitReason], float]:
    """Return the age in seconds of the oldest due run in these queues, by queue and reason."""
    now = context.now(connection)
    overrides = load_overrides(connection, context.namespace)
    values = (limit_value(key) for key in overrides if limit_name(key) == "tenant")
    tenants = [value for value in values if value is not None]
    groups = [group for name in names for group in _fetch_groups(context, connection, name, tenants, now)]
    keys = {key for group in groups for key in group.limit_keys}
    exhausted = {usage.key: usage for usage in compute_usage(connection, context, keys, Counter()) if usage.is_full}
    workers = list(load_active_metadata(connection, context.namespace))
    paused = set(connection.scalars(select(queues.c.name).filter_by(namespace=context.namespace, is_paused=True)))
    ages: dict[tuple[str, WaitReason], float] = {}
    for group in groups:
        limits = [exhausted[key] for key in group.limit_keys if key in exhausted]
        reason = WaitReason.PAUSED if group.queue in paused else _find_reason(group, limits, workers)
        ages.setdefault((group.queue, reason), (now - group.due_at).total_seconds())
    return ages


def _fetch_groups(
    context: StoreContext, connection: Connection, queue: str, tenants: Collection[str], now: datetime
) -> list[_Group]:
    """Return a queue's groups, oldest first.

    `MAX_GROUPS` applies separately to each job and version. Within those, it applies separately
    to each of `tenants` and to runs without a tenant, so a paused job or tenant hides no other.
    """
    columns = runs.c.job, runs.c.version, runs.c.tenant, runs.c.partition_key
    due_at = func.min(runs.c.available_at).label("due_at")
    query = select(*columns, due_at).where(*context.is_waiting_in(queue), runs.c.available_at <= now)
    groups = query.group_by(*columns).subquery()
    tenant = case((groups.c.tenant.in_(["", *tenants]), groups.c.tenant))
    position = func.row_number().over(partition_by=(groups.c.job, groups.c.version, tenant), order_by=groups.c.due_at)
    ranked = select(groups, position.label("position")).subquery()
    oldest = select(*ranked.c[tuple(groups.c.keys())]).where(ranked.c.position <= MAX_GROUPS)
    rows = connection.execute(oldest.order_by(ranked.c.due_at))
    # A corrupt row must not stop the measurement of all the other runs.
    return [_Group(queue, *row) for row in rows if isinstance(row.version, int) and row.due_at is not None]


def _find_reason(group: _Group, exhausted: Sequence[LimitUsage], workers: Sequence[WorkerMetadata]) -> WaitReason:
    if any(limit.rule.is_paused or limit.rule.concurrency == 0 for limit in exhausted):
        return WaitReason.PAUSED
    queue = group.queue
    available = [worker for worker in workers if queue in worker.queues and queue not in worker.unavailable_queues]
    if not available:
        return WaitReason.NO_WORKER
    if not any(group.version <= worker.jobs.get(group.job, -1) for worker in available):
        return WaitReason.UNKNOWN_JOB
    if exhausted or PartitionKey.parse(group.partition_key).is_parked:
        return WaitReason.LIMITED
    return WaitReason.QUEUED
