"""Count the unfinished runs of each tenant."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from sqlalchemy import CompoundSelect, Connection, Select, case, func, select, union_all

from actorjobs._jobs.limits.partition_key import PartitionKey, limit_name
from actorjobs._model.run import Run, RunFilter
from actorjobs._store.context import Repository, reads
from actorjobs._store.limits.overrides import load_settings
from actorjobs._store.reports import LimitSetting
from actorjobs._store.schema.columns import force_index, unindexed
from actorjobs._store.schema.tables import RUNNING_SQL, WAITING_SQL, as_indexed, runs
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.search.filters import build_condition


@dataclass(slots=True)
class TenantCounts:
    """The unfinished runs of one tenant. `ready` and `oldest_age` are defined as in `QueueInfo`."""

    ready: int = 0
    running: int = 0
    scheduled: int = 0
    oldest_age: float = 0.0


@dataclass(frozen=True, slots=True)
class TenantBacklog:
    """The counts of each tenant that had unfinished runs at one time."""

    counted_at: datetime
    tenants: Mapping[str, TenantCounts]


@dataclass(frozen=True, slots=True)
class RunsAhead:
    """The due runs that precede a run in its partition."""

    by_tenant: Counter[str] = field(default_factory=Counter[str])
    """The empty name stands for the runs without a tenant."""
    is_fair: bool = False
    """Whether the run's queue has `fair_by`."""


@dataclass(frozen=True)
class _Group(TypedRow):
    """The waiting runs, or the running runs, of one tenant."""

    tenant: str
    total: int
    running: int
    due: int
    oldest_due_at: datetime | None


class TenantStore(Repository):
    """The repository behind `store.tenants`."""

    @reads
    def backlog(self, connection: Connection, where: RunFilter) -> TenantBacklog:
        """Count the matching unfinished runs by tenant.

        No index of unfinished runs has the tenant, so this reads the row of each of them.

        Returns:
            The counts, without the runs that have no tenant.
        """
        now = self._context.now(connection)
        tenants: dict[str, TenantCounts] = {}
        for group in _Group.read_all(connection.execute(self._select_groups(where, now)).mappings()):
            counts = tenants.setdefault(str(group.tenant), TenantCounts())
            if group.running:
                counts.running = group.running
            else:
                counts.ready = group.due
                counts.scheduled = group.total - group.due
                counts.oldest_age = max((now - (group.oldest_due_at or now)).total_seconds(), 0.0)
        # As a condition in the query, this would attract the index of tenants, which includes finished runs.
        tenants.pop("", None)
        return TenantBacklog(now, tenants)

    def _select_groups(self, where: RunFilter, now: datetime) -> CompoundSelect[Any]:
        """Build a single statement, because a run could start between two statements."""
        context = self._context
        is_due = runs.c.available_at <= now
        groups = _Group.select(
            runs,
            total=func.count(),
            running=func.count(case((runs.c.state == "running", 1))),
            due=func.count(case((is_due, 1))),
            oldest_due_at=func.min(case((is_due, runs.c.available_at))),
        )
        groups = groups.where(runs.c.namespace == context.namespace).group_by(runs.c.tenant)
        if where != RunFilter():
            groups = groups.where(unindexed(build_condition(context, where)))
        # MySQL has no partial indexes, so only an index that starts with the state skips finished runs.
        groups = force_index(groups, runs, "actorjobs_runs_listed")
        return union_all(groups.where(as_indexed(WAITING_SQL)), groups.where(as_indexed(RUNNING_SQL)))

    @reads
    def settings(self, connection: Connection) -> Mapping[str, LimitSetting]:
        """Return the overrides of single tenants, and the override of all tenants, by limit key."""
        settings = load_settings(connection, self._context.namespace)
        return {setting.key: setting for setting in settings if limit_name(setting.key) == "tenant"}

    @reads
    def count_ahead(self, connection: Connection, run: Run, limit: int) -> RunsAhead:
        """Count up to `limit` due runs that precede this run in its partition."""
        context = self._context
        partition_key = connection.scalar(select(runs.c.partition_key).where(runs.c.id == run.id))
        if not isinstance(partition_key, str):  # The run was deleted, or its row is corrupt.
            return RunsAhead()
        due: Select[Any] = select(runs.c.tenant).where(
            *context.is_waiting_in(run.queue),
            runs.c.partition_key == partition_key,
            runs.c.available_at <= context.now(connection),
        )
        is_earlier = (runs.c.priority == run.priority) & (runs.c.available_at < run.available_at)
        by_tenant: Counter[str] = Counter()
        for precedes in (runs.c.priority > run.priority, is_earlier):
            query = force_index(due.where(precedes), runs, "actorjobs_runs_due")
            by_tenant.update(map(str, connection.scalars(query.limit(limit - by_tenant.total()))))
        has_fairness_key = PartitionKey.parse(partition_key).fairness_key is not None
        return RunsAhead(by_tenant, is_fair=has_fairness_key or context.partitions.is_fair(run.queue))
