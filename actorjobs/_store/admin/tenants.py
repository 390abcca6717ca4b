"""Count the unfinished runs of each tenant."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from sqlalchemy import CompoundSelect, Connection, Select, case, func, select, union_all

from actorjobs._jobs.limits.partition_key import PartitionKey, limit_key, limit_name, shorten_key
from actorjobs._jobs.options.limits import Rule, override_rule
from actorjobs._model.run import Run, RunFilter
from actorjobs._store.context import Repository, reads
from actorjobs._store.limits.overrides import load_overrides, load_settings
from actorjobs._store.limits.pauses import find_paused_keys, find_pauses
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
    paused_keys: Mapping[str, Collection[str]]
    """The keys of each tenant's runs that a handler had paused, and whose value is that tenant."""


@dataclass(frozen=True, slots=True)
class RunsAhead:
    """The due runs that precede a run."""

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


@dataclass(frozen=True)
class _DueRun(TypedRow):
    """A due run in the queue of the run that is explained."""

    tenant: str
    partition_key: str
    is_ahead: int


def match_keys(tenant: str, names: Collection[str]) -> set[str]:
    """Return the keys that the limits with these names would have for a tenant, if they were by tenant."""
    keys = {limit_key(name, tenant) for name in names}
    return keys.union(map(shorten_key, keys))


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
        return TenantBacklog(now, tenants, self._find_paused_keys(connection, where, tenants))

    def _find_paused_keys(
        self, connection: Connection, where: RunFilter, tenants: Collection[str]
    ) -> dict[str, set[str]]:
        """Return `TenantBacklog.paused_keys`. No run is read unless a paused key has a tenant's name."""
        paused = find_paused_keys(connection, self._context)
        names = set(map(limit_name, paused))
        candidates = {tenant: keys for tenant in tenants if (keys := paused & match_keys(tenant, names))}
        found: dict[str, set[str]] = {}
        if not candidates:
            return found
        partitions: Select[Any, Any] = select(runs.c.tenant, runs.c.partition_key).distinct()
        for query in self._select_unfinished(partitions.where(unindexed(runs.c.partition_key != "")), where):
            for tenant, partition_key in connection.execute(query):
                if tenant in candidates:
                    keys = candidates[tenant].intersection(PartitionKey.parse(str(partition_key)).limit_keys)
                    found.setdefault(tenant, set()).update(keys)
        return found

    def _select_groups(self, where: RunFilter, now: datetime) -> CompoundSelect[Any]:
        """Build a single statement, because a run could start between two statements."""
        is_due = runs.c.available_at <= now
        groups = _Group.select(
            runs,
            total=func.count(),
            running=func.count(case((runs.c.state == "running", 1))),
            due=func.count(case((is_due, 1))),
            oldest_due_at=func.min(case((is_due, runs.c.available_at))),
        )
        return union_all(*self._select_unfinished(groups.group_by(runs.c.tenant), where))

    def _select_unfinished(self, query: Select[*tuple[Any, ...]], where: RunFilter) -> list[Select[*tuple[Any, ...]]]:
        """Restrict a query to the matching waiting runs, and to the matching running runs."""
        query = query.where(runs.c.namespace == self._context.namespace)
        if where != RunFilter():
            query = query.where(unindexed(build_condition(self._context, where)))
        # MySQL has no partial indexes, so only an index that starts with the state skips finished runs.
        query = force_index(query, runs, "actorjobs_runs_listed")
        return [query.where(as_indexed(WAITING_SQL)), query.where(as_indexed(RUNNING_SQL))]

    @reads
    def pauses(self, connection: Connection, longer_than: float = 0.0) -> Mapping[str, datetime]:
        """Return the end of each pause that a handler has asked for, by limit key."""
        return find_pauses(connection, self._context, longer_than)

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

    @reads
    def count_competitors(
        self, connection: Connection, run: Run, ahead: RunsAhead, exhausted: Collection[str], limit: int
    ) -> RunsAhead:
        """Count the due runs that precede this run in any partition, and are neither paused nor parked.

        If the run waits for `exhausted` limit keys, only the runs that need one of them count.

        Returns:
            The counts. If the queue is fair, or has more than `limit` due runs, they are
            those of `ahead`, without the paused tenants.
        """
        overrides = load_overrides(connection, self._context.namespace)
        paused_keys = find_paused_keys(connection, self._context)

        def is_paused(key: str) -> bool:
            rule = override_rule(overrides.get(limit_name(key), Rule()), overrides.get(key))
            return key in paused_keys or bool(rule.is_paused) or rule.concurrency == 0

        def competes(partition: PartitionKey) -> bool:
            if partition.is_parked or any(map(is_paused, partition.limit_keys)):
                return False
            return not exhausted or any(key in exhausted for key in partition.limit_keys)

        by_tenant = ahead.by_tenant
        # The index is in the order of partitions, so a part of the queue is not a fair sample.
        if not ahead.is_fair and len(due := self._read_due(connection, run, limit + 1)) <= limit:
            by_tenant = Counter(
                str(row.tenant) for row in due if row.is_ahead and competes(PartitionKey.parse(str(row.partition_key)))
            )
        # A run gets its tenant's key only when a worker notices the pause.
        active = {
            name: count for name, count in by_tenant.items() if not (name and is_paused(limit_key("tenant", name)))
        }
        return RunsAhead(Counter(active), ahead.is_fair)

    def _read_due(self, connection: Connection, run: Run, limit: int) -> list[_DueRun]:
        """Read up to `limit` due runs of this run's queue."""
        is_earlier = (runs.c.priority == run.priority) & (runs.c.available_at < run.available_at)
        due = _DueRun.select(runs, is_ahead=case(((runs.c.priority > run.priority) | is_earlier, 1), else_=0))
        due = due.where(*self._context.is_waiting_in(run.queue), runs.c.available_at <= self._context.now(connection))
        # The runs that are not due have no partition. Listing the priorities lets the index skip them.
        is_unpartitioned = (runs.c.partition_key == "") & runs.c.priority.in_(range(10))
        rows: list[_DueRun] = []
        for condition in (is_unpartitioned, runs.c.partition_key > ""):
            query = force_index(due.where(condition), runs, "actorjobs_runs_due").limit(limit - len(rows))
            rows += _DueRun.read_all(connection.execute(query).mappings())
        return rows
