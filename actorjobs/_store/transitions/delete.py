"""Delete runs on request. `retention.py` deletes those that are old."""

from __future__ import annotations

from collections.abc import Sequence

from sqlalchemy import Connection, select

from actorjobs._store.context import delete_runs, writes
from actorjobs._store.dependencies.batches import (
    count_deleted,
    find_callback_inputs,
    find_protecting_batches,
    seal_abandoned_batches,
)
from actorjobs._store.dependencies.graph import is_needed
from actorjobs._store.recovery.obsolete import preserve_obsolescence
from actorjobs._store.recovery.rewind import guards_undone_keys
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.corruption import sanitize_row
from actorjobs._store.sql.run_types import LinkedRun, RunRow
from actorjobs._store.transitions.commands import Commands
from actorjobs.errors import RunStateConflict


class DeleteStore(Commands):
    """The repository behind `store.deletions`."""

    @writes
    def delete_many(
        self,
        connection: Connection,
        run_ids: Sequence[str],
        *,
        single: bool = False,
        force: bool = False,
        erase: bool = False,
    ) -> Sequence[bool]:
        """Delete runs in one transaction.

        With `force`, their batches may succeed without them. `erase` implies that, and also deletes
        the runs that others need. A corrupt run can be deleted while running, because its attempt may never end.

        Returns:
            Whether each run was deleted. Missing, running and needed runs are skipped.
        """
        context = self._context
        locked = self._lock_rows(connection, RunRow, run_ids)
        if single:
            _check_named(connection, self._get_named(locked, run_ids), force=force)
        may_succeed = force or erase
        rows = list(filter(_may_be_deleted, locked))
        deleted: set[str] = set()
        # Deleting a run frees the runs that it needed.
        while rows:
            needed = set[str]() if erase or single else _find_needed(connection, rows)
            free = [row for row in rows if row.id not in needed]
            if not free:
                break
            free_ids = [row.id for row in free]
            preserve_obsolescence(context, connection, free_ids)
            count_deleted(connection, [row for row in free if row.has_succeeded or not may_succeed])
            seal_abandoned_batches(context, connection, free_ids, may_succeed=may_succeed)
            delete_runs(connection, free_ids)
            deleted.update(free_ids)
            rows = [row for row in rows if row.id in needed]
        return [run_id in deleted for run_id in run_ids]


def _check_named(connection: Connection, row: RunRow, *, force: bool) -> None:
    """Raise `RunStateConflict` if a run is running or needed, or its batch could no longer succeed."""
    if not _may_be_deleted(row):
        raise RunStateConflict(f"Run {row.id} is running. Cancel it before deleting it.")
    if _find_needed(connection, [row]):
        raise RunStateConflict(
            f"Run {row.id} cannot be deleted, because its parent, a dependent run, or a batch's callback may still "
            "read its outcome, or its replay needs its idempotency key. Let that run or batch succeed, or delete "
            "that run first. To stop a waiting run, cancel it. A run that has compensated keeps its "
            "idempotency key until its retention ends. To dismiss a dead letter, cancel it."
        )
    if not force and (batch_ids := find_protecting_batches(connection, row)):
        cancellations = " and ".join(f"`batches cancel {batch_id}`" for batch_id in batch_ids)
        raise RunStateConflict(
            f"Run {row.id} has not succeeded, so deleting it would keep its batch from ever succeeding. "
            f"To continue the batch without the run, pass force=True, or use `runs delete {row.id} --force`. "
            f"To give up on the batch, use {cancellations}, and then delete the run."
        )


def _find_needed(connection: Connection, rows: Sequence[LinkedRun]) -> set[str]:
    """Return the IDs of the runs that must be kept, because other runs need them."""
    query = select(runs.c.id).where(among(runs.c.id, [row.id for row in rows]), is_needed() | guards_undone_keys())
    return find_callback_inputs(connection, rows).union(connection.scalars(query))


def _may_be_deleted(row: RunRow) -> bool:
    if not row.is_running:
        return True
    _, corruption = sanitize_row(runs, row.to_values())
    return bool(corruption)
