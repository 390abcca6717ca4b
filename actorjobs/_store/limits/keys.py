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

from collections.abc import Collection, Generator, Iterable, Mapping
from contextlib import contextmanager
from datetime import datetime
from typing import NamedTuple

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from actorjobs._jobs.options.limits import Rule
from actorjobs._store.context import StoreContext
from actorjobs._store.limits.limiter import Limiter
from actorjobs._store.limits.statements import PartitionSql
from actorjobs._store.schema.columns import to_micros
from actorjobs._store.sql.database import RestartTransaction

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


class KeyLocks:
    """This process's access to the rows of limit keys."""

    def __init__(self, context: StoreContext) -> None:
        self._context = context
        self._sql = PartitionSql(context.dialect, context.clock)
        self._contended: set[str] = set()
        """Keys whose lock timed out, and that this process has not locked since."""

    def lock(self, connection: Connection, keys: Iterable[str]) -> LockedKeys | MissingKeys:
        """Lock the keys that have a limit and load their state.

        A key that is skipped because it is locked elsewhere has no capacity.

        Raises:
            KeysLocked: Timed out waiting for a lock, which may have aborted the
                transaction.
        """
        rules = {key: rule for key in keys if (rule := self._context.partitions.rule(key)) is not None}
        if not rules:
            return LockedKeys({}, self._context.now(connection))
        namespace = self._context.namespace
        contended = self._contended.intersection(rules)
        with self.waiting_for(rules):
            states = self._sql.keys(connection, namespace, rules.keys() - contended, "wait")
        if contended:
            states |= self._sql.keys(connection, namespace, contended, "skip")
            skipped = self._sql.keys(connection, namespace, contended.difference(states), None)
            self._contended -= contended.difference(skipped)
            states |= skipped
            rules |= dict.fromkeys(skipped, _CLOSED)
        if len(states) < len(rules):
            return MissingKeys(rules.keys() - states.keys())
        running, now = self._sql.count_running(connection, namespace)
        limiters = {key: Limiter.load(rule, states[key]) for key, rule in rules.items()}
        for key, limiter in limiters.items():
            limiter.running = running[key]
            limiter.now = to_micros(now)
        return LockedKeys(limiters, now)

    @contextmanager
    def waiting_for(self, keys: Collection[str]) -> Generator[None]:
        """Convert a lock timeout in the block to `KeysLocked`, and mark the keys as contended."""
        try:
            yield
        except DBAPIError as error:
            errors = self._context.backend.errors
            if errors.code(error) not in errors.brief_lock_timeout:
                raise
            self._contended.update(keys)  # The error does not identify the key.
            raise KeysLocked from None

    def is_contended(self, key: str) -> bool:
        return key in self._contended

    def save(self, connection: Connection, locked: LockedKeys) -> None:
        """Write the states that have changed.

        If locks may be local to a node, every key that started a run is written, so that
        the cluster aborts one of two concurrent claims.
        """
        saves_used = self._context.dialect.may_have_local_locks
        states = {
            key: limiter.dump()
            for key, limiter in locked.limiters.items()
            if limiter.is_changed or (saves_used and limiter.is_used)
        }
        self._sql.save_keys(connection, self._context.namespace, states, locked.now)

    def add(self, connection: Connection, keys: Collection[str]) -> None:
        """Create the rows of missing keys."""
        self._sql.add_keys(connection, self._context.namespace, sorted(keys), self._context.now(connection))
