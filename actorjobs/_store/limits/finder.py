"""List the partitions of a queue without rereading those that wait for a limit.

Normally, a claim lists partitions from the index of due runs. Once many of them wait, it
lists them from a `Waitlist` instead. The waitlist only selects candidates, so an outdated
entry can delay a run, but can never exceed a limit.

The index cannot show a new partition among thousands of waiting ones without being read
in full. The waitlist therefore learns of partitions in three ways:

- This process reports the partitions that it moves runs to. Retries and delayed runs take
  this path.
- Each claim reads the runs that were created since the previous claim, in any process.
  Run IDs are ordered by time, so they are one range of the primary key.
- A sweep lists one page of the index per second. It finds the rest, such as a run whose
  transaction stayed open for long.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from actorjobs._jobs.limits.partition_key import PartitionKey
from actorjobs._jobs.options.limits import Rule
from actorjobs._store.context import StoreContext
from actorjobs._store.limits.budgets import Budgets
from actorjobs._store.limits.cursor import MAX_PARTITIONS
from actorjobs._store.limits.keys import LAST_RESUME_KEY, KeyLocks, LockedKeys
from actorjobs._store.limits.limiter import SECOND, Limiter
from actorjobs._store.limits.waitlist import Waitlist
from actorjobs._store.schema.columns import EPOCH, Values
from actorjobs._store.schema.connections import TextConnection
from actorjobs._support import platform

MIN_WAITING_PARTITIONS = 100
"""The number of waiting partitions from which a queue has a waitlist."""
MAX_KNOWN_PARTITIONS = 200_000
"""The size at which a waitlist is discarded, and not rebuilt for `MAX_WAIT_SECONDS`."""
MAX_WAIT_SECONDS = 300.0
"""The time after which a limit key is checked again, in case its state or the clock was reset."""
BUDGET_RECHECKS_PER_SECOND = 200
"""The pace at which runs that cost too much are checked again, in case they were canceled or replaced."""
RECHECK_GROUPS = 10
"""The number of groups in which a waitlist is checked again, so that one claim checks many keys."""
SWEEP_INTERVAL_SECONDS = 0.8
"""A little less than the interval of the polls that wake an idle queue."""
COMMIT_SECONDS = 0.25
"""The time from the creation of a run's ID to its commit that every claim allows for."""
SLOW_COMMIT_SECONDS = 5.0
"""The same time for a claim that sweeps. It also covers the skew between clocks."""


class PartitionFinder:
    """The source of the partitions that the cursor of one queue scans."""

    def __init__(self, context: StoreContext, locks: KeyLocks) -> None:
        self._context = context
        self._locks = locks
        self._sql = context.dialect.partition_sql
        self._waitlist: Waitlist | None = None
        self._discarded_until = -math.inf
        self._reported: set[str] = set()
        """The partitions to add at the next claim. The claims of other queues also write to it."""
        self._settings: Mapping[str, Rule] | None = None
        self._last_resume: str | None = None
        self._is_listed = False
        """Whether the first sweep, which is not throttled, has finished."""
        self._sweep_position = ""
        self._sweep_at = 0.0
        self._read_time = 0.0
        """The Unix time at which new runs were last read."""
        self._sweep_time = 0.0
        """The same time for the last claim that swept."""

    @property
    def has_waitlist(self) -> bool:
        return self._waitlist is not None

    @property
    def next_due(self) -> float | None:
        """The seconds until a claim may find a partition that it would skip now."""
        if self._waitlist is None:
            return None
        if not self._is_listed or self._reported:
            return 0.0
        delay = self._waitlist.next_release_at - self._context.clock.monotonic()
        return None if delay == math.inf else max(delay, 0.0)

    def report(self, partition_keys: Iterable[str]) -> None:
        """Report that this process has moved runs to these partitions."""
        if self._waitlist is not None:
            self._reported.update(key for key in partition_keys if key)

    def refresh(self, connection: TextConnection, where: Values) -> bool:
        """Update the waitlist before a scan, and return `True` if more partitions have become ready."""
        waitlist = self._waitlist
        if waitlist is None:
            return False
        is_too_large = len(waitlist) > MAX_KNOWN_PARTITIONS
        now = self._context.clock.monotonic()
        if is_too_large:
            self._discarded_until = now + MAX_WAIT_SECONDS
        is_needless = self._is_listed and now >= self._sweep_at and waitlist.waiting_count < MIN_WAITING_PARTITIONS
        if is_too_large or is_needless:
            self._waitlist = None
            return True
        ready_count = waitlist.ready_count
        waitlist.add(self._discover(connection, where, now))
        self._release(connection, waitlist, now)
        return waitlist.ready_count > ready_count

    def read(
        self, connection: TextConnection, where: Values, ranges: Sequence[tuple[str, str]], limit: int
    ) -> dict[str, str]:
        """List partitions with their first runs. See `ReadPartitions`."""
        if self._waitlist is None:
            return self._sql.find_partitions(connection, where, ranges, limit)
        return self._waitlist.read(partial(self._find_first, connection, where), ranges, limit)

    def record_exhausted(self, partition_keys: Iterable[str], locked: LockedKeys, capacity: Mapping[str, int]) -> None:
        """Record the keys without capacity. Call this before any start, which a rollback could undo."""
        exhausted = {key for key, count in capacity.items() if count == 0 and not self._locks.is_contended(key)}
        if not exhausted:
            return
        if self._waitlist is None:
            self._start_if_needed(
                sum(not exhausted.isdisjoint(PartitionKey.parse(key).limit_keys) for key in partition_keys)
            )
            return
        for key in exhausted:
            limiter = locked.limiters[key]
            if limiter.rule.is_weighted:  # A run that costs nothing need not wait for the budget.
                limiter = replace(limiter, next_cost=0)
            if limiter.waits_for_running and limiter.available_at is None:
                self._waitlist.block(key, until=None, running=limiter.running)
            else:
                running = limiter.running if limiter.waits_for_running else None
                self._waitlist.block(key, until=self._compute_release([limiter], MAX_WAIT_SECONDS), running=running)

    def record_unaffordable(self, budgets: Budgets, locked: LockedKeys) -> None:
        """Record the partitions whose first run an empty claim could not afford."""
        if self._waitlist is None:
            self._start_if_needed(len(budgets.waiting))
            return
        max_seconds = min(len(self._waitlist) / BUDGET_RECHECKS_PER_SECOND + 1, MAX_WAIT_SECONDS)
        for row in budgets.waiting:
            keys = budgets.shortfalls.keys() & PartitionKey.parse(row.partition_key).limit_keys
            until = self._compute_release([locked.limiters[key] for key in keys], max_seconds)
            self._waitlist.block(row.partition_key, until=until)

    def _start_if_needed(self, waiting_count: int) -> None:
        is_allowed = self._context.pacing.has_waitlists and self._context.clock.monotonic() >= self._discarded_until
        if is_allowed and waiting_count >= MIN_WAITING_PARTITIONS:
            self._is_listed = False
            self._sweep_position = ""
            self._read_time = platform.time_ns() / 1e9
            self._sweep_time = self._read_time
            self._waitlist = Waitlist()

    def _compute_release(self, limiters: Iterable[Limiter], max_seconds: float) -> float:
        """Return the monotonic time at which the first of these limiters has capacity."""
        now = self._context.clock.monotonic()
        step = math.ceil(max_seconds / RECHECK_GROUPS)
        until: float = math.ceil((now + max_seconds) / step) * step
        for limiter in limiters:
            available_at = limiter.available_at
            if available_at is not None:
                until = min(until, now + (available_at - limiter.now) / SECOND)
        return until

    def _discover(self, connection: TextConnection, where: Values, now: float) -> list[str]:
        """Return the partitions that may be missing from the waitlist."""
        unix_time = platform.time_ns() / 1e9
        is_sweeping = not self._is_listed or now >= self._sweep_at
        since = self._read_time - COMMIT_SECONDS
        if is_sweeping and self._is_listed:
            since = self._sweep_time - SLOW_COMMIT_SECONDS
        found = self._sql.find_new_partitions(connection, where, since, unix_time + SLOW_COMMIT_SECONDS)
        self._read_time = unix_time
        if is_sweeping:
            if self._is_listed:
                self._sweep_time = unix_time
            found += self._sweep(connection, where)
            self._sweep_at = now + SWEEP_INTERVAL_SECONDS
        while self._reported:
            found.append(self._reported.pop())
        return found

    def _sweep(self, connection: TextConnection, where: Values) -> list[str]:
        """Return the next page of the queue's partitions."""
        found: list[str] = []
        while len(found) < MAX_PARTITIONS:  # On MariaDB and MySQL, a short page need not be the last.
            ranges = [(found[-1] if found else self._sweep_position, PartitionKey.end_of_priority(0))]
            page = self._sql.find_partitions(connection, where, ranges, MAX_PARTITIONS - len(found))
            if not page:
                self._sweep_position = ""
                self._is_listed = True
                return found
            found += page
        self._sweep_position = found[-1]
        return found

    def _release(self, connection: TextConnection, waitlist: Waitlist, now: float) -> None:
        """Release the blockers that time, the end of a run, or an operator may have freed."""
        settings = self._context.partitions.settings
        last_resume = self._sql.read_keys(connection, self._context.namespace, [LAST_RESUME_KEY]).get(LAST_RESUME_KEY)
        if settings is not self._settings or last_resume != self._last_resume:
            self._settings = settings
            self._last_resume = last_resume
            waitlist.release_all()
        running: Counter[str] = Counter()
        if waitlist.depends_on_running:
            running, _ = self._locks.count_running(connection)
        waitlist.release_due(now, running)

    def _find_first(
        self, connection: TextConnection, where: Values, partition_keys: Sequence[str]
    ) -> dict[str, list[str]]:
        return self._sql.find_first(connection, where, dict.fromkeys(partition_keys, 1), lambda _: EPOCH)
