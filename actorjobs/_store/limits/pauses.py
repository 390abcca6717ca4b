"""Store and find the pauses that handlers ask for. A pause is part of its key's state."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from sqlalchemy import Connection

from actorjobs._jobs.options.limits import Rule
from actorjobs._store.context import StoreContext
from actorjobs._store.limits.keys import KeyLocks, KeyRow, MissingKeys
from actorjobs._store.limits.limiter import Limiter
from actorjobs._store.schema.columns import from_micros, to_micros
from actorjobs._store.schema.tables import limit_keys
from actorjobs._store.sql.limits import PAUSE_MARKER


def save_pauses(connection: Connection, locks: KeyLocks, pauses: Sequence[tuple[str, float]]) -> set[str]:
    """Pause each key for its number of seconds, and return the paused keys.

    The keys that a frozen process has locked are skipped.

    Raises:
        KeysLocked: Timed out waiting for a key's lock.
    """
    keys = {key for key, _ in pauses}
    while isinstance(locked := locks.lock(connection, keys), MissingKeys):
        locks.add(connection, locked.keys)  # Retention deleted the rows during the attempts.
    paused = {key for key in locked.limiters if not locks.is_contended(key)}
    for key, seconds in pauses:
        if key in paused:
            locked.limiters[key].pause_for(seconds)
    locks.save(connection, locked)
    return paused


def find_paused_keys(connection: Connection, context: StoreContext) -> set[str]:
    """Return the keys whose pause has not ended."""
    return set(find_pauses(connection, context))


def find_pauses(connection: Connection, context: StoreContext) -> dict[str, datetime]:
    """Return the end of each pause that is in effect, by limit key."""
    has_pause = limit_keys.c.state.contains(PAUSE_MARKER, autoescape=True)
    query = KeyRow.select(limit_keys).where(limit_keys.c.namespace == context.namespace, has_pause)
    rows = KeyRow.read_all(connection.execute(query).mappings())
    if not rows:
        return {}
    now = to_micros(context.now(connection))
    pauses = {row.name: Limiter.load(Rule(), row.state, now=now).pause for row in rows}
    return {key: from_micros(pause[1]) for key, pause in pauses.items() if pause is not None}
