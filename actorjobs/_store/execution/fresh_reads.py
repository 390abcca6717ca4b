"""Protect the reads that decide whether work is repeated against a lagging standby.

The store rejects read/write splitting at startup, but cannot detect every proxy. A proxy
may route each statement separately, so each statement must prove that it is current.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, Protocol, TypeVar

from sqlalchemy import Connection

from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.tables import runs


class AttemptRow(Protocol):
    """A row with the ID of a run and the number of its latest attempt."""

    @property
    def id(self) -> str: ...

    @property
    def attempt(self) -> int: ...


R = TypeVar("R", bound=AttemptRow)


def read_fresh(
    connection: Connection, query: Any, read: Callable[[Values], R], ids: Collection[str], is_fresh: Callable[[R], bool]
) -> list[R]:
    """Return the fresh rows of a query that filters by `among(runs.c.id)`, as built by `read`.

    Runs without a fresh row are read again with a lock, which only the primary can take.
    """

    def fetch(statement: Any, run_ids: Collection[str]) -> list[R]:
        rows = connection.execute(statement, {"ids": list(run_ids)}).mappings().all()
        return [row for row in map(read, rows) if is_fresh(row)]

    fresh = fetch(query, ids)
    stale_ids = set(ids).difference(row.id for row in fresh)
    if stale_ids:
        fresh += fetch(query.order_by(runs.c.id).with_for_update(of=runs), stale_ids)
    return fresh


def read_claimed(
    connection: Connection, query: Any, read: Callable[[Values], R], attempts: Mapping[str, int]
) -> list[R]:
    """Return rows that are at least as new as the claim of each run's attempt number.

    A run has no rows if it was deleted, or if a failover has lost the claim.
    """
    return read_fresh(connection, query, read, attempts, lambda row: row.attempt >= attempts[row.id])
