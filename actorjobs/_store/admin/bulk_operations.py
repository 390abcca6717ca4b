"""Track bulk operations that were started from the dashboard or the admin API.

One process executes each operation, but any process can display or stop it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Final

from sqlalchemy import ColumnElement, Connection, insert, select, update

from actorjobs._codec import encode
from actorjobs._store.admin.audit import truncate_name
from actorjobs._store.context import Repository, reads, sanitize_text, writes
from actorjobs._store.reports import Operation
from actorjobs._store.schema.columns import Values
from actorjobs._store.schema.tables import operations
from actorjobs._store.schema.typed_row import TypedRow
from actorjobs._store.sql.corruption import read_json_column, sanitize_row
from actorjobs._support.text import plural

OPERATION_RETENTION: Final = timedelta(days=7)
PROGRESS_TIMEOUT: Final = timedelta(seconds=15)
"""The maximum time between progress reports before a process is presumed dead."""
MAX_FAILURES: Final = 20
"""The maximum number of failed runs to store, each with a truncated reason."""
MAX_REASON_LENGTH: Final = 1000


@dataclass(frozen=True)
class _OperationRow(TypedRow):
    """A stored operation. See `Operation` for most fields."""

    id: int
    namespace: str
    action: str
    target: str
    scope: str
    runs: int | None
    processed: int
    total: int
    skipped: int
    failed: str | None
    notes: str | None
    error: str | None
    stopped_by: str | None
    seen_at: datetime
    ended_at: datetime | None

    def is_abandoned(self, now: datetime) -> bool:
        """Return whether the process stopped reporting progress before the operation finished."""
        return self.ended_at is None and now - self.seen_at > PROGRESS_TIMEOUT


_OPERATIONS: Final = _OperationRow.select(operations)


class OperationStore(Repository):
    """The bulk operation repository, available as `store.operations`."""

    @writes
    def begin(self, connection: Connection, action: str, target: str, *, scope: str = "") -> int:
        """Create an operation, and return its ID.

        The caller must call `report_progress` every second, and `finish` at the end.
        `scope` describes which runs the user may see.
        """
        row = {"namespace": self._context.namespace, "action": action, "target": sanitize_text(target), "scope": scope}
        result = connection.execute(insert(operations).values(**row, seen_at=self._context.now(connection)))
        return int((result.inserted_primary_key or (0,))[0])

    @writes
    def report_progress(self, connection: Connection, operation_id: int, processed: int, total: int) -> str | None:
        """Record progress, and return the principal who requested a stop, if any."""
        self._update(connection, operation_id, processed=processed, total=total, seen_at=self._context.now(connection))
        query = select(operations.c.stopped_by).where(self._has_id(operation_id))
        stopped_by: str | None = connection.execute(query).scalar()
        return stopped_by

    @writes
    def finish(
        self,
        connection: Connection,
        operation_id: int,
        *,
        runs: int,
        processed: int,
        total: int,
        skipped: int = 0,
        failed: Sequence[tuple[str, str]] = (),
        notes: Sequence[str] = (),
        error: str | None = None,
    ) -> None:
        """Record the final result. `failed` contains `(run ID, reason)` pairs."""
        now = self._context.now(connection)
        reasons: dict[str, str] = {}
        for run_id, reason in failed[:MAX_FAILURES]:
            text = sanitize_text(reason) or ""
            reasons[run_id] = text[:MAX_REASON_LENGTH]
        counts = {"runs": runs, "processed": processed, "total": total, "skipped": skipped}
        stored_notes = [sanitize_text(note) for note in notes[:MAX_FAILURES]]
        errors = {"failed": encode(reasons), "notes": encode(stored_notes), "error": sanitize_text(error)}
        self._update(connection, operation_id, **counts, **errors, seen_at=now, ended_at=now)

    @writes
    def stop(self, connection: Connection, operation_id: int, by: str) -> None:
        """Request that the operation stop. Changes made so far are kept."""
        self._update(connection, operation_id, stopped_by=truncate_name(by))

    def _has_id(self, operation_id: int) -> ColumnElement[bool]:
        return (operations.c.namespace == self._context.namespace) & (operations.c.id == operation_id)

    def _update(self, connection: Connection, operation_id: int, **values: Any) -> None:
        connection.execute(update(operations).where(self._has_id(operation_id)).values(**values))

    @reads
    def get(self, connection: Connection, operation_id: int) -> Operation | None:
        """Fetch an operation, or return `None` if it does not exist."""
        stored = connection.execute(_OPERATIONS.where(self._has_id(operation_id))).mappings().first()
        if stored is None:
            return None
        return _row_to_operation(stored, self._context.now(connection))


def _row_to_operation(stored: Values, now: datetime) -> Operation:
    values, _ = sanitize_row(operations, stored)
    row = _OperationRow.read(values)
    error = row.error
    if row.is_abandoned(now):
        total = plural(row.total, "run", "{:,}".format)
        error = f"The process exited after at least {row.processed:,} of {total}. Start the operation again."
    failed: Mapping[str, str] = read_json_column(values, "failed", dict, []) or {}
    return Operation(
        id=row.id,
        action=row.action,
        target=row.target,
        scope=row.scope,
        runs=row.runs,
        processed=row.processed,
        total=row.total,
        skipped=row.skipped,
        failed=failed,
        notes=tuple(read_json_column(values, "notes", list, []) or ()),
        error=error,
        stopped_by=row.stopped_by,
        ended_at=row.ended_at,
    )
