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
from datetime import datetime
from typing import NamedTuple

import orjson
from sqlalchemy import Connection, TextClause, select
from sqlalchemy.exc import DBAPIError

from actorjobs._jobs.options.limits import Rule
from actorjobs._jobs.partition_key import PartitionKey
from actorjobs._store.context import StoreContext
from actorjobs._store.limits.limiter import Limiter
from actorjobs._store.limits.statements import RUNNING_LIMITED_SQL, select_keys_sql
from actorjobs._store.schema.bulk import fetch_among
from actorjobs._store.schema.columns import to_micros
from actorjobs._store.schema.tables import limit_keys
from actorjobs._store.sql.database import RestartTransaction
from actorjobs._store.sql.syntax import statement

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
        syntax = context.dialect.syntax
        self._lock_waiting = statement(syntax, select_keys_sql(syntax, "wait"))
        self._lock_skipping = statement(syntax, select_keys_sql(syntax, "skip"))
        self._select = statement(syntax, select_keys_sql(syntax, None))
        self._save = statement(syntax, syntax.save_keys)
        now = f"SELECT '' AS partition_key, 0 AS runs, {':now' if context.dialect.binds_time else syntax.now} AS now"
        self._count = statement(syntax, f"{now} UNION ALL SELECT partition_key, count(*), NULL {RUNNING_LIMITED_SQL}")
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
        contended = self._contended.intersection(rules)
        with self.waiting_for(rules):
            states = self._read_states(connection, self._lock_waiting, rules.keys() - contended)
        if contended:
            states |= self._read_states(connection, self._lock_skipping, contended)
            skipped = self._read_states(connection, self._select, contended.difference(states))
            self._contended -= contended.difference(skipped)
            states |= skipped
            rules |= dict.fromkeys(skipped, _CLOSED)
        if len(states) < len(rules):
            return MissingKeys(rules.keys() - states.keys())
        running, now = self.count_running(connection)
        limiters = {key: Limiter.load(rule, states[key], running[key], to_micros(now)) for key, rule in rules.items()}
        return LockedKeys(limiters, now)

    def _read_states(self, connection: Connection, query: TextClause, keys: Collection[str]) -> dict[str, str | None]:
        values = {"ns": self._context.namespace, "keys": self._context.dialect.syntax.pack(sorted(keys))}
        return {row[0]: row[1] for row in connection.execute(query, values)} if keys else {}

    def count_running(self, connection: Connection) -> tuple[Counter[str], datetime]:
        """Return the number of running runs per limit key, and the current time."""
        dialect = self._context.dialect
        values = {"ns": self._context.namespace} | dialect.time_parameters()
        (_, _, moment), *rows = connection.execute(self._count, values)
        running: Counter[str] = Counter()
        for partition_key, count, _ in rows:
            for key in PartitionKey.parse(partition_key).limit_keys:
                running[key] += count
        return running, self._context.clock.now() if dialect.binds_time else dialect.syntax.to_datetime(moment)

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
        if states:
            encoded = orjson.dumps(sorted(states.items())).decode()
            connection.execute(self._save, {"ns": self._context.namespace, "states": encoded, "at": locked.now})

    def add(self, connection: Connection, keys: Collection[str]) -> None:
        """Create the rows of missing keys."""
        context = self._context
        values = {"ns": context.namespace, "new": orjson.dumps(sorted(keys)).decode(), "at": context.now(connection)}
        connection.execute(statement(context.dialect.syntax, context.dialect.syntax.add_keys), values)


def load_limiters(
    connection: Connection, namespace: str, rules: Mapping[str, Rule], running: Counter[str], now: datetime
) -> dict[str, Limiter]:
    """Load the limiters of any number of keys, without locking them."""
    query = select(limit_keys.c.name, limit_keys.c.state).where(limit_keys.c.namespace == namespace)
    states = {row["name"]: row["state"] for row in fetch_among(connection, query, limit_keys.c.name, rules)}
    return {key: Limiter.load(rule, states.get(key), running[key], to_micros(now)) for key, rule in rules.items()}
