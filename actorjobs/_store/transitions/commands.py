"""Lock and reread the runs that a caller cancels, retries, reschedules, or deletes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias, TypeVar

from sqlalchemy import Connection, select

from actorjobs._model.run import Run
from actorjobs._store.context import Repository, StoreContext
from actorjobs._store.execution.workers import fetch_workers
from actorjobs._store.reports import active_metadata
from actorjobs._store.schema.bulk import update_runs
from actorjobs._store.schema.tables import runs
from actorjobs._store.sql.run_types import RunId, SummaryRow

R = TypeVar("R", bound=RunId)

ResolveQueue: TypeAlias = Callable[[str, str], str]
"""The type of `Registry.resolve_queue`, which takes a job and a queue."""


class Commands(Repository):
    """The base class for the repositories that change runs on request.

    Each has one operation, which takes a list of IDs. Its `single` parameter means that the
    caller has named the first run, and so gets an error where a filter would skip the run.
    """

    def __init__(self, context: StoreContext) -> None:
        super().__init__(context)
        self.transactions = context.requests

    def _lock_rows(self, connection: Connection, row_type: type[R], run_ids: Sequence[str]) -> Sequence[R]:
        """Lock the existing runs in ID order, which prevents deadlocks."""
        in_namespace = runs.c.namespace == self._context.namespace
        return list(self._context.fetch_by_id(connection, row_type, run_ids, in_namespace, lock=True).values())

    def _get_named(self, rows: Sequence[R], run_ids: Sequence[str]) -> R:
        """Return the row of the first ID, or raise `RunNotFound`."""
        for row in rows:
            if row.id == run_ids[0]:
                return row
        raise self._context.not_found(run_ids[0])

    def _reread(self, connection: Connection, changed: Sequence[RunId]) -> dict[str, Run]:
        """Fetch the changed runs, by ID."""
        if not changed:
            return {}
        query = select(runs).where(runs.c.id.in_([row.id for row in changed]))
        return {run.id: run for run in self._context.fetch_runs(connection, query)}

    def _update_queues(
        self, connection: Connection, rows: Sequence[SummaryRow], resolve_queue: ResolveQueue | None
    ) -> Sequence[SummaryRow]:
        """Move runs out of the queues that the caller does not declare and no worker consumes, and return them."""
        if resolve_queue is None:
            return ()
        retired = [row for row in rows if resolve_queue(row.job, row.queue) != row.queue]
        workers = fetch_workers(self._context, connection) if retired else ()
        moved = [row for row in retired if not active_metadata(workers, row.queue)]
        update_runs(connection, {row.id: {"queue": resolve_queue(row.job, row.queue)} for row in moved})
        return moved
