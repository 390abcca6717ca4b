"""The queries with which workers correct the depth of a queue in the broker."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import timedelta
from typing import Any

from sqlalchemy import Connection, Select, or_, select, update

from actorjobs._jobs.limits.partition_key import PARKED, PartitionKey, collect_limit_keys
from actorjobs._model.claims import NextAttempt
from actorjobs._store.context import Repository, reads, writes
from actorjobs._store.limits.budgets import measure_demand
from actorjobs._store.limits.keys import KeyLocks, find_rules, load_limiters
from actorjobs._store.limits.overrides import PARTITION_COUNTS, PartitionCount
from actorjobs._store.schema.columns import force_index
from actorjobs._store.schema.tables import queues, runs
from actorjobs._store.sql.scan_cursor import PRIORITIES


class DepthStore(Repository):
    """The repository behind `store.depth`."""

    @writes
    def acquire_lease(self, connection: Connection, queue: str, holder: str, seconds: float) -> bool:
        """Acquire or renew the queue's reconciler lease, and return `True` on success."""
        now = self._context.now(connection)
        expires_at = queues.c.reconciler_expires_at
        until = now + timedelta(seconds=seconds)
        # The margin keeps a concurrent acquisition from looking like a clock that was set back.
        is_from_future = expires_at > until + timedelta(seconds=seconds)
        is_available = or_(queues.c.reconciler == holder, expires_at.is_(None), expires_at < now, is_from_future)
        acquire = update(queues).where(queues.c.namespace == self._context.namespace, queues.c.name == queue)
        acquire = acquire.where(is_available).values(reconciler=holder, reconciler_expires_at=until)
        return connection.execute(acquire).rowcount == 1

    @reads
    def count_startable(self, connection: Connection, queue: str) -> int:
        """Count the due runs that neither a pause nor a limit keeps from starting."""
        is_queue = queues.c.namespace == self._context.namespace, queues.c.name == queue
        if connection.execute(select(queues.c.is_paused).where(*is_queue)).scalar():
            return 0
        due = self._restrict_to_due(connection, queue, PARTITION_COUNTS)
        # Listing the priorities lets the index skip the runs that are due later.
        plain = due.where(runs.c.partition_key == "", runs.c.priority.in_(range(PRIORITIES)))
        partitioned = due.where(runs.c.partition_key > "")
        counts: dict[str, int] = {}
        for query in (plain, partitioned):
            for row in PartitionCount.read_all(connection.execute(query).mappings()):
                counts[row.partition_key] = row.run_count
        capacity = self._read_capacity(connection, queue, collect_limit_keys(counts))
        startable = 0
        for partition_key, count in counts.items():
            parsed = PartitionKey.parse(partition_key)
            keys = [key for key in parsed.limit_keys if key in capacity]
            allowed = 1 if parsed.order_key else count
            for key in keys:
                allowed = min(allowed, capacity[key])
            capacity.subtract(dict.fromkeys(keys, allowed))
            startable += allowed
        return startable

    @reads
    def list_due(self, connection: Connection, queue: str, *, offset: int, limit: int) -> Sequence[NextAttempt]:
        """List the next attempts of due runs, in index order."""
        next_attempts = select(runs.c.queue, runs.c.job, runs.c.id, runs.c.attempt + 1)
        query = self._restrict_to_due(connection, queue, next_attempts)
        query = query.order_by(runs.c.partition_key, runs.c.priority, runs.c.available_at).offset(offset).limit(limit)
        return list(map(NextAttempt._make, connection.execute(query)))

    def _restrict_to_due(self, connection: Connection, queue: str, query: Select[*tuple[Any, ...]]) -> Select[Any]:
        context = self._context
        is_due = runs.c.available_at <= context.now(connection)
        query = query.where(*context.is_waiting_in(queue), is_due, runs.c.partition_key < PARKED)
        return force_index(query, runs, "actorjobs_runs_due")

    def _read_capacity(self, connection: Connection, queue: str, keys: set[str]) -> Counter[str]:
        """Return how many runs may start for each limited key, without locking it."""
        context = self._context
        rules = find_rules(context, keys)
        if not rules:
            return Counter()
        running, now = KeyLocks(context).count_running(connection)
        limiters = load_limiters(connection, context.namespace, rules, running, now)
        capacity = Counter({key: limiter.available for key, limiter in limiters.items()})
        for key, demand in measure_demand(connection, context.namespace, limiters, runs.c.queue == queue).items():
            capacity[key] = min(limiters[key].slots, demand.affordable)
        return capacity
