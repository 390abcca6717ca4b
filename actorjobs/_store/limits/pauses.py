"""Store and find the pauses that handlers ask for. A pause is part of its key's state."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from sqlalchemy import Connection

from actorjobs._jobs.options.limits import Rule
from actorjobs._store.context import StoreContext
from actorjobs._store.limits.keys import KeyLocks, KeyRow, MissingKeys
from actorjobs._store.limits.limiter import SECOND, Limiter
from actorjobs._store.schema.columns import from_micros, to_micros
from actorjobs._store.schema.tables import limit_keys
from actorjobs._store.sql.limits import PAUSE_MARKER

LONG_PAUSE_SECONDS = 60.0
"""The length above which operators are told of a pause."""


def save_pauses(
    connection: Connection, locks: KeyLocks, pauses: Sequence[tuple[str, float]]
) -> tuple[set[str], dict[str, float]]:
    """Pause each key for its number of seconds, except the keys that a frozen process has locked.

    Returns:
        The paused keys, and the seconds of each long pause that has just begun, by key.

    Raises:
        KeysLocked: Timed out waiting for a key's lock.
    """
    keys = {key for key, _ in pauses}
    while isinstance(locked := locks.lock(connection, keys), MissingKeys):
        locks.add(connection, locked.keys)  # Retention deleted the rows during the attempts.
    paused = {key for key in locked.limiters if not locks.is_contended(key)}
    long_pauses: dict[str, float] = {}
    for key, seconds in pauses:
        if key in paused:
            limiter = locked.limiters[key]
            before = _measure_pause(limiter)
            limiter.pause_for(seconds)
            if before <= LONG_PAUSE_SECONDS < _measure_pause(limiter):
                long_pauses[key] = _measure_pause(limiter)
    locks.save(connection, locked)
    return paused, long_pauses


def _measure_pause(limiter: Limiter) -> float:
    start, end = limiter.pause or (0, 0)
    return (end - start) / SECOND


def find_paused_keys(connection: Connection, context: StoreContext) -> set[str]:
    """Return the keys whose pause has not ended."""
    return set(find_pauses(connection, context))


def find_pauses(connection: Connection, context: StoreContext, longer_than: float = 0.0) -> dict[str, datetime]:
    """Return the end of each pause that is in effect, by limit key. `longer_than` applies to its whole length."""
    has_pause = limit_keys.c.state.contains(PAUSE_MARKER, autoescape=True)
    query = KeyRow.select(limit_keys).where(limit_keys.c.namespace == context.namespace, has_pause)
    rows = KeyRow.read_all(connection.execute(query).mappings())
    if not rows:
        return {}
    now = to_micros(context.now(connection))
    limiters = {row.name: Limiter.load(Rule(), row.state, now=now) for row in rows}
    return {
        key: from_micros(each.pause[1])
        for key, each in limiters.items()
        if each.pause and _measure_pause(each) > longer_than
    }
