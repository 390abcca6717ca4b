"""Store the audit log.

Apart from purges and privacy erasures, the log is append-only. The application's
database user therefore needs only the SELECT and INSERT privileges on its table.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Final

from sqlalchemy import Connection, delete, func, insert, or_, select

from actorjobs._model.principal import current_principal
from actorjobs._model.transaction import Transaction
from actorjobs._store.context import reads, sanitize_text, writes
from actorjobs._store.reports import AuditEntry
from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.tables import audit_log
from actorjobs._store.search.terms import spellings
from actorjobs._store.sql.corruption import sanitize_row
from actorjobs._store.user_transactions import TransactionalRepository

AUDIT_RETENTION: Final = timedelta(days=365)
PURGE_BATCH_SIZE: Final = 1000
DETAIL_ACTIONS: Final = {
    action: f"{action} details" for action in ("cancel", "retry", "replay", "reschedule", "delete")
}
"""The action of the entries that name the runs of a bulk operation, by the action of the operation."""


def new_audit_entry(
    by: str, action: str, target: str, *, tenant: str | None = None, runs: int | None = None, reason: str | None = None
) -> dict[str, Any]:
    """Build a row for `AuditStore.add`, taking `via` from the current principal."""
    principal = current_principal()
    return {
        "principal": truncate_name(by),
        "via": "code" if principal is None else principal.via,
        "action": action,
        "target": sanitize_text(target),
        "tenant": truncate_name(tenant) if tenant else None,
        "runs": runs,
        "reason": sanitize_text(reason),
    }


def truncate_name(name: str) -> str:
    """Sanitize a name and truncate it to the width of its column."""
    return (sanitize_text(name) or "")[:128]


class AuditStore(TransactionalRepository):
    """The audit log repository, available as `store.audit`."""

    @writes
    def add(self, connection: Connection, entries: Sequence[Mapping[str, Any]]) -> Sequence[None]:
        """Insert entries built by `new_audit_entry`."""
        self._insert(connection, entries)
        return [None] * len(entries)

    async def add_in(self, entry: Mapping[str, Any], tx: Transaction) -> None:
        """Insert an entry in the caller's transaction."""
        await self._user_transactions.run(tx, lambda connection: self._insert(connection, [entry]))

    def add_sync(self, entry: Mapping[str, Any], tx: Transaction) -> None:
        """Insert an entry in the caller's synchronous transaction and thread."""
        self._user_transactions.run_sync(tx, lambda connection: self._insert(connection, [entry]))

    def _insert(self, connection: Connection, entries: Sequence[Mapping[str, Any]]) -> None:
        common = {"namespace": self._context.namespace, "at": self._context.now(connection)}
        connection.execute(insert(audit_log), [{**entry, **common} for entry in entries])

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
        target: str | None = None,
        tenant: str | None = None,
        oldest_first: bool = False,
        details: bool = False,
    ) -> Sequence[AuditEntry]:
        """List entries, newest first by default, continuing from the ID `cursor`."""
        query = select(audit_log).where(audit_log.c.namespace == self._context.namespace)
        if cursor is not None:
            is_after_cursor = audit_log.c.id > cursor if oldest_first else audit_log.c.id < cursor
            query = query.where(is_after_cursor)
        if since is not None:
            query = query.where(audit_log.c.at >= since)
        if principal is not None:
            query = query.where(audit_log.c.principal == truncate_name(principal))
        if actions is not None:
            query = query.where(audit_log.c.action.in_([truncate_name(action) for action in actions]))
        elif not details and target is None:  # A large operation has thousands of them.
            query = query.where(audit_log.c.action.not_in(DETAIL_ACTIONS.values()))
        if target is not None:
            texts = spellings(sanitize_text(target) or "")
            query = query.where(or_(*(self._context.dialect.mentions(audit_log.c.target, text) for text in texts)))
        if tenant is not None:  # An empty name selects the entries without a tenant.
            query = query.where(func.coalesce(audit_log.c.tenant, "") == truncate_name(tenant))
        order = audit_log.c.id if oldest_first else audit_log.c.id.desc()
        rows = connection.execute(query.order_by(order).limit(limit)).mappings().all()
        return [_row_to_entry(row) for row in rows]

    @writes
    def purge(self, connection: Connection, before: datetime) -> int:
        """Delete up to 1,000 entries older than `before`.

        Returns:
            The number of deleted entries.

        Raises:
            StorePermissionDenied: The log is append-only for this database user.
        """
        query = select(audit_log.c.id).where(audit_log.c.namespace == self._context.namespace, audit_log.c.at < before)
        ids = connection.scalars(query.order_by(audit_log.c.at).limit(PURGE_BATCH_SIZE)).all()
        connection.execute(delete(audit_log).where(audit_log.c.id.in_(ids)))
        return len(ids)


def _row_to_entry(stored: Values) -> AuditEntry:
    values, _ = sanitize_row(audit_log, stored)
    fields = {name: value for name, value in values.items() if name != "namespace"}
    return AuditEntry(**fields)
