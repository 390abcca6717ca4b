"""The audit trail: who did what, how, with how many runs, and why.

Only an erasure changes rows, if it may. So the application's database user needs only SELECT and INSERT here."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Final

from sqlalchemy import Connection, delete, insert, select

from actorjobs._model.principal import current_operator
from actorjobs._model.transaction import Transaction
from actorjobs._store.context import Duty, StoreCore, clean, reads, writes
from actorjobs._store.records import Act
from actorjobs._store.schema.tables import acts
from actorjobs._store.sql.rows import readable
from actorjobs._store.user_transactions import CallerTransactions

KEPT: Final = timedelta(days=365)
PURGED_AT_ONCE: Final = 1000


def new_act(
    by: str, act: str, target: str, *, tenant: str | None = None, runs: int | None = None, reason: str | None = None
) -> dict[str, Any]:
    """An entry for `Acts.add`. The way by which it came is that of the current operator."""
    operator = current_operator()
    return {
        "by": short(by),
        "via": "code" if operator is None else operator.via,
        "act": act,
        "target": clean(target),
        "tenant": short(tenant) if tenant else None,
        "runs": runs,
        "reason": clean(reason),
    }


def short(name: str) -> str:
    """A name that fits its column."""
    return (clean(name) or "")[:128]


class Acts(Duty):
    """`store.acts`."""

    def __init__(self, core: StoreCore, callers: CallerTransactions) -> None:
        super().__init__(core)
        self._callers = callers

    @writes
    def add(self, connection: Connection, entries: Sequence[Mapping[str, Any]]) -> Sequence[None]:
        """Put these on record. See `new_act`."""
        self._insert(connection, entries)
        return [None] * len(entries)

    async def add_in(self, entry: Mapping[str, Any], tx: Transaction) -> None:
        """The same for one, in the caller's transaction."""
        await self._callers.run(tx, lambda connection: self._insert(connection, [entry]))

    def add_here(self, entry: Mapping[str, Any], tx: Transaction) -> None:
        """The same in a synchronous transaction, in the caller's thread."""
        self._callers.run_here(tx, lambda connection: self._insert(connection, [entry]))

    def _insert(self, connection: Connection, entries: Sequence[Mapping[str, Any]]) -> None:
        place = {"namespace": self._core.namespace, "at": self._core.now(connection)}
        connection.execute(insert(acts), [{**entry, **place} for entry in entries])

    @reads
    def list(
        self,
        connection: Connection,
        limit: int,
        *,
        cursor: int | None = None,
        since: datetime | None = None,
        by: str | None = None,
        verbs: Sequence[str] | None = None,
        is_oldest_first: bool = False,
    ) -> Sequence[Act]:
        """The entries that come after the id `cursor`, by default the newest first."""
        query = select(acts).where(acts.c.namespace == self._core.namespace)
        if cursor is not None:
            query = query.where(acts.c.id > cursor if is_oldest_first else acts.c.id < cursor)
        if since is not None:
            query = query.where(acts.c.at >= since)
        if by is not None:
            query = query.where(acts.c.by == short(by))
        if verbs is not None:
            query = query.where(acts.c.act.in_([short(verb) for verb in verbs]))
        query = query.order_by(acts.c.id if is_oldest_first else acts.c.id.desc()).limit(limit)
        rows = (readable(acts, row)[0] for row in connection.execute(query).mappings().all())
        return [Act(**{name: value for name, value in row.items() if name != "namespace"}) for row in rows]

    @writes
    def purge(self, connection: Connection, before: datetime) -> int:
        """Delete up to a thousand entries from before this time, and return their number. `StoreRefused` where the
        trail is append-only."""
        return purge_acts(connection, self._core.namespace, before)


def old_acts(connection: Connection, namespace: str, before: datetime) -> Sequence[int]:
    """The ids of up to a thousand entries from before this time."""
    old = select(acts.c.id).where(acts.c.namespace == namespace, acts.c.at < before)
    return connection.execute(old.order_by(acts.c.at).limit(PURGED_AT_ONCE)).scalars().all()


def purge_acts(connection: Connection, namespace: str, before: datetime) -> int:
    ids = old_acts(connection, namespace, before)
    connection.execute(delete(acts).where(acts.c.id.in_(ids)))
    return len(ids)
