"""Protect the reads that decide whether work is repeated against a lagging standby.

The store rejects read/write splitting at startup, but cannot detect every proxy. A proxy
may route each statement separately, so each statement must prove that it is current.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

from sqlalchemy import Connection

from actorjobs._store.schema.tables import runs


def read_fresh(connection: Connection, query: Any, ids: Collection[str], is_fresh: Callable[[Any], bool]) -> list[Any]:
    """Return the fresh rows of a query that filters by `among(runs.c.id)` and selects the ID first.

    Runs without a fresh row are read again with a lock, which only the primary can take.
    """
    rows = list(filter(is_fresh, connection.execute(query, {"ids": list(ids)}).all()))
    if stale := set(ids).difference(row[0] for row in rows):
        locking = query.order_by(runs.c.id).with_for_update(of=runs)
        rows += filter(is_fresh, connection.execute(locking, {"ids": list(stale)}).all())
    return rows


def read_claimed(connection: Connection, query: Any, attempts: Mapping[str, int]) -> list[Any]:
    """Return rows that are at least as new as the claim of each run's attempt number.

    The query selects the run's ID and attempt number first. A run has no rows if it was
    deleted, or if a failover has lost the claim.
    """
    return read_fresh(connection, query, attempts, lambda row: row[1] >= attempts[row[0]])
