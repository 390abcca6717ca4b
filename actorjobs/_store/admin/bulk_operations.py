"""Changes of many runs that were started in the dashboard or by its API. One process works on each, and all of them can
show and stop it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from typing import Any, Final

from sqlalchemy import Connection, delete, insert, select, update

from actorjobs._codec import encode
from actorjobs._store.admin.audit import truncate_name
from actorjobs._store.context import Repository, reads, sanitize_text, writes
from actorjobs._store.records import Operation
from actorjobs._store.schema.tables import operations
from actorjobs._store.sql.rows import Row, read_json_column, sanitize_row

OPERATION_RETENTION: Final = timedelta(days=7)
SILENT: Final = timedelta(seconds=15)
"""A process that changes many runs writes its progress every second. If it is silent for so long, it has ended."""
MOST_FAILED: Final = 20
"""How many runs that could not be changed are kept, each with the beginning of the reason."""
LONGEST_REASON: Final = 300


class OperationStore(Repository):
    """`store.operations`."""

    @writes
    def begin(self, connection: Connection, action: str, target: str, *, scope: str = "") -> int:
        """Returns its id. Tell how far it is every second, then `finish` it. `scope` says which runs its user sees."""
        row = {"namespace": self._context.namespace, "action": action, "target": sanitize_text(target), "scope": scope}
        done = connection.execute(insert(operations).values(**row, seen_at=self._context.now(connection)))
        return int((done.inserted_primary_key or (0,))[0])

    @writes
    def report_progress(self, connection: Connection, operation_id: int, processed: int, total: int) -> str | None:
        """Tell how far it is. Returns who has asked to stop it; None if nobody has."""
        self._change(connection, operation_id, processed=processed, total=total, seen_at=self._context.now(connection))
        mine = operations.c.namespace == self._context.namespace, operations.c.id == operation_id
        query = select(operations.c.stopped_by).where(*mine)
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
        error: str | None = None,
    ) -> None:
        """Tell how it ended: see `Operation`. `failed` has the runs with their reasons."""
        now = self._context.now(connection)
        reasons = {run_id: (sanitize_text(why) or "")[:LONGEST_REASON] for run_id, why in failed[:MOST_FAILED]}
        told = {
            "runs": runs,
            "processed": processed,
            "total": total,
            "skipped": skipped,
            "error": sanitize_text(error),
        }
        self._change(connection, operation_id, **told, failed=encode(reasons), seen_at=now, ended_at=now)

    @writes
    def stop(self, connection: Connection, operation_id: int, by: str) -> None:
        """Ask the process that works on it to end it. What it has done stays done."""
        self._change(connection, operation_id, stopped_by=truncate_name(by))

    def _change(self, connection: Connection, operation_id: int, **values: Any) -> None:
        mine = (operations.c.namespace == self._context.namespace, operations.c.id == operation_id)
        connection.execute(update(operations).where(*mine).values(**values))

    @reads
    def get(self, connection: Connection, operation_id: int) -> Operation | None:
        """None if there is none with this id."""
        mine = (operations.c.namespace == self._context.namespace, operations.c.id == operation_id)
        row = connection.execute(select(operations).where(*mine)).mappings().first()
        return None if row is None else _operation_of(row, self._context.now(connection))


def _operation_of(row: Row, now: datetime) -> Operation:
    row, _ = sanitize_row(operations, row)
    told = {name: value for name, value in row.items() if name not in ("namespace", "seen_at", "failed")}
    if row["ended_at"] is None and now - row["seen_at"] > SILENT:
        told["error"] = f"its process ended after {row['processed']:,} of {row['total']:,} runs: start it again"
    failed: Mapping[str, str] = read_json_column(row, "failed", dict, []) or {}
    return Operation(**told, failed=failed)


def purge_operations(connection: Connection, namespace: str, now: datetime) -> None:
    connection.execute(
        delete(operations).where(operations.c.namespace == namespace, operations.c.seen_at < now - OPERATION_RETENTION)
    )
