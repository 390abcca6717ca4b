"""Find out why due runs are waiting, so that alerts can tell a pause from an outage."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import datetime
from enum import StrEnum

from sqlalchemy import Connection, case, func, select

from actorjobs._jobs.limits.partition_key import PartitionKey, limit_key, limit_name, limit_value
from actorjobs._model.wait_graph import WaitGraph
from actorjobs._store.context import StoreContext
from actorjobs._store.execution.workers import load_active_metadata
from actorjobs._store.limits.overrides import compute_usage, load_overrides
from actorjobs._store.records import WorkerMetadata
from actorjobs._store.reports import LimitUsage
from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.tables import queues, runs
from actorjobs._store.schema.typed_row import TypedRow

MAX_GROUPS = 1000
"""The maximum number of groups to examine per job and version. Every run can have its own limit key."""


class WaitReason(StrEnum):
    """The reason why a due run has not started. The first one that applies is reported."""

    PAUSED = "paused"
    NO_WORKER = "no_worker"
    UNKNOWN_JOB = "unknown_job"
    LIMITED = "limited"
    QUEUED = "queued"
    DEADLOCKED = "deadlocked"
    """The run has started, but its handler waits for something that needs it. See `measure_deadlocks`."""


@dataclass(frozen=True)
class _Group(TypedRow):
    """Due runs of one queue that must all be waiting for the same reason."""

    job: str
    version: int
    tenant: str
    partition_key: str
    due_at: datetime

    @property
    def is_parked(self) -> bool:
        return PartitionKey.parse(self.partition_key).is_parked

    def limit_keys(self, queue: str) -> set[str]:
        # An operator's key may be missing from the partition key until a worker tries to claim the run.
        keys = {limit_key("queue", queue), limit_key("job", self.job)}
        if self.tenant:
            keys.add(limit_key("tenant", self.tenant))
        return keys.union(PartitionKey.parse(self.partition_key).limit_keys)


_GROUPS = _Group.select(runs, due_at=func.min(runs.c.available_at)).group_by(
    runs.c.job, runs.c.version, runs.c.tenant, runs.c.partition_key
)


def measure_waits(
    context: StoreContext, connection: Connection, names: Collection[str]
) -> dict[tuple[str, WaitReason], float]:
    """Return the age in seconds of the oldest due run in these queues, by queue and reason."""
    now = context.now(connection)
    overrides = load_overrides(connection, context.namespace)
    values = (limit_value(key) for key in overrides if limit_name(key) == "tenant")
    tenants = [value for value in values if value is not None]

    groups: list[tuple[str, _Group]] = []
    keys: set[str] = set()
    for queue in names:
        for group in _fetch_groups(context, connection, queue, tenants, now):
            groups.append((queue, group))
            keys |= group.limit_keys(queue)

    usages = compute_usage(connection, context, keys, Counter())
    exhausted = {usage.key: usage for usage in usages if usage.is_full}
    workers = load_active_metadata(connection, context.namespace)
    paused_query = select(queues.c.name).filter_by(namespace=context.namespace, is_paused=True)
    paused_queues = set(connection.scalars(paused_query))

    ages: dict[tuple[str, WaitReason], float] = {}
    for queue, group in groups:
        if queue in paused_queues:
            reason = WaitReason.PAUSED
        else:
            limits = [exhausted[key] for key in group.limit_keys(queue) if key in exhausted]
            reason = _find_reason(queue, group, limits, workers)
        ages.setdefault((queue, reason), (now - group.due_at).total_seconds())
    return ages


def measure_deadlocks(graph: WaitGraph) -> dict[tuple[str, WaitReason], float]:
    """Return the age in seconds of the oldest deadlocked attempt, by queue and reason."""
    ages: dict[tuple[str, WaitReason], float] = {}
    for run_id in graph.deadlocked:
        handler = graph.handlers[run_id]
        key = (handler.queue, WaitReason.DEADLOCKED)
        ages[key] = max(ages.get(key, 0.0), (graph.now - handler.claimed_at).total_seconds())
    return ages


def _fetch_groups(
    context: StoreContext, connection: Connection, queue: str, tenants: Collection[str], now: datetime
) -> list[_Group]:
    """Return a queue's groups, oldest first.

    `MAX_GROUPS` applies separately to each job and version. Within those, it applies separately
    to each of `tenants` and to runs without a tenant, so a paused job or tenant hides no other.
    """
    groups = _GROUPS.where(*context.is_waiting_in(queue), runs.c.available_at <= now).subquery()
    tenant = case((groups.c.tenant.in_(["", *tenants]), groups.c.tenant))
    position = func.row_number().over(partition_by=(groups.c.job, groups.c.version, tenant), order_by=groups.c.due_at)
    ranked = select(groups, position.label("position")).subquery()
    oldest = _Group.select(ranked).where(ranked.c.position <= MAX_GROUPS)
    rows = connection.execute(oldest.order_by(ranked.c.due_at)).mappings()
    # A corrupt row must not stop the measurement of all the other runs.
    return [_Group.read(values) for values in rows if not _is_corrupt(values)]


def _is_corrupt(values: Values) -> bool:
    return not isinstance(values["version"], int) or values["due_at"] is None


def _find_reason(
    queue: str, group: _Group, exhausted: Sequence[LimitUsage], workers: Sequence[WorkerMetadata]
) -> WaitReason:
    if any(limit.rule.is_paused or limit.rule.concurrency == 0 for limit in exhausted):
        return WaitReason.PAUSED
    available = [worker for worker in workers if queue in worker.queues and queue not in worker.unavailable_queues]
    if not available:
        return WaitReason.NO_WORKER
    if not any(group.version <= worker.jobs.get(group.job, -1) for worker in available):
        return WaitReason.UNKNOWN_JOB
    if exhausted or group.is_parked:
        return WaitReason.LIMITED
    return WaitReason.QUEUED
