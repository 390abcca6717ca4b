"""Lock, load and save the state of limit keys.

Each key has a row. Every claim of a run with that key locks the row, which serializes
the claims for the key. Concurrency is counted from the running runs, so nothing has to
be released when an attempt finishes or its worker dies, and no slot can leak.
Retention may delete an unlocked row at any time, even while runs with its key are running.

A frozen process may keep keys locked. Every other process waits once, for one second,
and from then on skips those keys while they are locked. Skipping immediately would
violate priorities and fair queueing whenever two claims overlap.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Generator, Iterable, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from typing import NamedTuple

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from actorjobs._jobs.limits.partition_key import PartitionKey
from actorjobs._jobs.options.limits import Rule
from actorjobs._store.context import StoreContext
from actorjobs._store.limits.limiter import Limiter
from actorjobs._store.schema.bulk import fetch_among
from actorjobs._store.schema.columns import to_micros
from actorjobs._store.schema.connections import TextConnection
from actorjobs._store.schema.tables import limit_keys
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.sql.database import RestartTransaction

MAX_CONTENDED_KEYS = 10_000
LAST_RESUME_KEY = "@last-resume"
"""The name of a row whose state changes whenever an operator ends a pause or closes a breaker early.

No limit has this name. A worker that skips waiting keys reads this row instead of theirs.
"""

_CLOSED = Rule(is_paused=True)


class KeysLocked(RestartTransaction):
    """A timeout on the lock of a limit key. The next transaction skips the key."""


class LockedKeys(NamedTuple):
    """The limiters of the locked keys, and the time at which they were read."""

    limiters: Mapping[str, Limiter]
    now: datetime


class MissingKeys(NamedTuple):
    """Keys that have no row yet."""

    keys: Collection[str]


@dataclass(frozen=True)
class KeyRow(TypedRow):
    """The stored state of a limit key."""

    name: str
    state: str | None


class KeyLocks:
    """This process's access to the rows of limit keys."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        self._sql = context.dialect.partition_sql
        self._contended: set[str] = set()
        """Keys whose lock timed out, and that this process has not locked since."""

    def lock(self, connection: TextConnection, keys: Iterable[str]) -> LockedKeys | MissingKeys:
        """Lock the keys that have a limit and load their state.

        A key that is skipped because it is locked elsewhere has no capacity.

        Raises:
            KeysLocked: Timed out waiting for a lock, which may have aborted the
                transaction.
        """
        namespace = self._context.namespace
        rules = find_rules(self._context, keys)
        if not rules:
            return LockedKeys({}, self._context.now(connection))
        contended = self._contended.intersection(rules)
        with self.waiting_for(rules):
            states = self._sql.lock_keys(connection, namespace, rules.keys() - contended)
        if contended:
            states |= self._sql.try_lock_keys(connection, namespace, contended)
            skipped = self._sql.read_keys(connection, namespace, contended.difference(states))
            self._contended -= contended.difference(skipped)
            states |= skipped
            rules |= dict.fromkeys(skipped, _CLOSED)
        if len(states) < len(rules):
            return MissingKeys(rules.keys() - states.keys())
        running, now = self.count_running(connection)
        limiters = {key: Limiter.load(rule, states[key], running[key], to_micros(now)) for key, rule in rules.items()}
        return LockedKeys(limiters, now)

    def count_running(self, connection: TextConnection) -> tuple[Counter[str], datetime]:
        """Return the number of running runs per limit key, and the current time."""
        by_partition, now = self._sql.count_running(connection, self._context.namespace)
        running: Counter[str] = Counter()
        for partition_key, count in by_partition.items():
            for key in PartitionKey.parse(partition_key).limit_keys:
                running[key] += count
        return running, now

    @contextmanager
    def waiting_for(self, keys: Collection[str]) -> Generator[None]:
        """Convert a lock timeout in the block to `KeysLocked`, and mark the keys as contended."""
        try:
            yield
        except DBAPIError as error:
            errors = self._context.backend.errors
            if errors.code(error) not in errors.brief_lock_timeout:
                raise
            if len(self._contended) > MAX_CONTENDED_KEYS:  # Keys that are never used again accumulate.
                self._contended.clear()
            self._contended.update(keys)  # The error does not identify the key.
            raise KeysLocked from None

    def is_contended(self, key: str) -> bool:
        return key in self._contended

    def save(self, connection: TextConnection, locked: LockedKeys) -> None:
        """Write the states that have changed.

        If locks may be local to a node, every key that started a run is written, so that
        the cluster aborts one of two concurrent claims.
        """
        saves_used = self._context.dialect.may_have_local_locks
        states: dict[str, str | None] = {}
        for key, limiter in locked.limiters.items():
            if limiter.is_changed or (saves_used and limiter.is_used):
                states[key] = limiter.dump()
        if states:
            self._sql.save_keys(connection, self._context.namespace, states, locked.now)

    def add(self, connection: Connection, keys: Collection[str]) -> None:
        """Create the rows of missing keys."""
        self._sql.add_keys(connection, self._context.namespace, keys, self._context.now(connection))


def find_rules(context: StoreContext, keys: Iterable[str]) -> dict[str, Rule]:
    """Return the rule of each key that has a limit."""
    rules: dict[str, Rule] = {}
    for key in keys:
        rule = context.partitions.rule(key)
        if rule is not None:
            rules[key] = rule
    return rules


def load_limiters(
    connection: Connection, namespace: str, rules: Mapping[str, Rule], running: Counter[str], now: datetime
) -> dict[str, Limiter]:
    """Load the limiters of any number of keys, without locking them."""
    query = KeyRow.select(limit_keys).where(limit_keys.c.namespace == namespace)
    rows = KeyRow.read_all(fetch_among(connection, query, limit_keys.c.name, rules))
    states = {row.name: row.state for row in rows}
    return {key: Limiter.load(rule, states.get(key), running[key], to_micros(now)) for key, rule in rules.items()}
