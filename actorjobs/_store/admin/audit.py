"""The audit trail: who did what, how, with how many runs, and why.

Only an erasure changes rows, if it may. So the application's database user needs only SELECT and INSERT here."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Final

from sqlalchemy import Connection, delete, insert, select

from actorjobs._model.principal import current_principal
from actorjobs._model.transaction import Transaction
from actorjobs._store.context import Repository, StoreContext, reads, sanitize_text, writes
from actorjobs._store.records import AuditEntry
from actorjobs._store.schema.tables import audit_log
from actorjobs._store.sql.rows import sanitize_row
from actorjobs._store.user_transactions import UserTransactions

AUDIT_RETENTION: Final = timedelta(days=365)
PURGE_BATCH_SIZE: Final = 1000


def new_audit_entry(
    by: str, action: str, target: str, *, tenant: str | None = None, runs: int | None = None, reason: str | None = None
) -> dict[str, Any]:
    """An entry for `AuditStore.add`. The way by which it came is that of the current operator."""
    operator = current_principal()
    return {
        "principal": truncate_name(by),
        "via": "code" if operator is None else operator.via,
        "action": action,
        "target": sanitize_text(target),
        "tenant": truncate_name(tenant) if tenant else None,
        "runs": runs,
        "reason": sanitize_text(reason),
    }


def truncate_name(name: str) -> str:
    """A name that fits its column."""
    return (sanitize_text(name) or "")[:128]


class AuditStore(Repository):
    """`store.acts`."""

    def __init__(self, core: StoreContext, callers: UserTransactions) -> None:
        super().__init__(core)
        self._callers = callers

    @writes
    def add(self, connection: Connection, entries: Sequence[Mapping[str, Any]]) -> Sequence[None]:
        """Put these on record. See `new_audit_entry`."""
        self._insert(connection, entries)
        return [None] * len(entries)

    async def add_in(self, entry: Mapping[str, Any], tx: Transaction) -> None:
        """The same for one, in the caller's transaction."""
        await self._callers.run(tx, lambda connection: self._insert(connection, [entry]))

    def add_sync(self, entry: Mapping[str, Any], tx: Transaction) -> None:
        """The same in a synchronous transaction, in the caller's thread."""
        self._callers.run_sync(tx, lambda connection: self._insert(connection, [entry]))

    def _insert(self, connection: Connection, entries: Sequence[Mapping[str, Any]]) -> None:
        place = {"namespace": self._context.namespace, "at": self._context.now(connection)}
        connection.execute(insert(audit_log), [{**entry, **place} for entry in entries])

    @reads
    def list(
        self,
        connection: Connection,
        limit: int,
        *,
        cursor: int | None = None,
        since: datetime | None = None,
        principal: str | None = None,
        actions: Sequence[str] | None = None,
        oldest_first: bool = False,
    ) -> Sequence[AuditEntry]:
        """The entries that come after the id `cursor`, by default the newest first."""
        query = select(audit_log).where(audit_log.c.namespace == self._context.namespace)
        if cursor is not None:
            query = query.where(audit_log.c.id > cursor if oldest_first else audit_log.c.id < cursor)
        if since is not None:
            query = query.where(audit_log.c.at >= since)
        if principal is not None:
            query = query.where(audit_log.c.principal == truncate_name(principal))
        if actions is not None:
            query = query.where(audit_log.c.action.in_([truncate_name(verb) for verb in actions]))
        query = query.order_by(audit_log.c.id if oldest_first else audit_log.c.id.desc()).limit(limit)
        rows = (sanitize_row(audit_log, row)[0] for row in connection.execute(query).mappings().all())
        return [AuditEntry(**{name: value for name, value in row.items() if name != "namespace"}) for row in rows]

    @writes
    def purge(self, connection: Connection, before: datetime) -> int:
        """Delete up to a thousand entries from before this time, and return their number. `StorePermissionDenied` where the
        trail is append-only."""
        return purge_audit_entries(connection, self._context.namespace, before)


def find_old_audit_entries(connection: Connection, namespace: str, before: datetime) -> Sequence[int]:
    """The ids of up to a thousand entries from before this time."""
    old = select(audit_log.c.id).where(audit_log.c.namespace == namespace, audit_log.c.at < before)
    return connection.execute(old.order_by(audit_log.c.at).limit(PURGE_BATCH_SIZE)).scalars().all()


def purge_audit_entries(connection: Connection, namespace: str, before: datetime) -> int:
    ids = find_old_audit_entries(connection, namespace, before)
    connection.execute(delete(audit_log).where(audit_log.c.id.in_(ids)))
    return len(ids)
