"""Expire runs that missed their start deadline, and purge old data."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from sqlalchemy import Connection, select, text

from actorjobs._model.run import RunState
from actorjobs._store.context import (
    Repository,
    StoreContext,
    build_events,
    finished_digest,
    record_events,
    writes,
)
from actorjobs._store.lifecycle.uniqueness import reinstate_superseded, reopen_superseded
from actorjobs._store.purge import Periods, Purger
from actorjobs._store.records import RunSummary
from actorjobs._store.reports import PurgeResult
from actorjobs._store.schema.bulk import (
    update_all,
)
from actorjobs._store.schema.columns import force_index
from actorjobs._store.schema.tables import (
    WAITING_SQL,
    runs,
)
from actorjobs._store.sql.rows import SUMMARY_COLUMNS, row_to_summary

EXPIRED_REASON = "expired before it could start"


class Retention(Repository):
    """The repository behind `store.retention`."""

    def __init__(self, context: StoreContext) -> None:
        super().__init__(context)
        self._purger = Purger(context)

    @writes
    def expire(self, connection: Connection, limit: int) -> Sequence[RunSummary]:
        """Expire up to `limit` waiting runs whose start deadline has passed."""
        now = self._context.now(connection)
        overdue = (
            select(*(runs.c[name] for name in SUMMARY_COLUMNS), runs.c.namespace, runs.c.unique_digest)
            .where(runs.c.namespace == self._context.namespace, text(WAITING_SQL), runs.c.expires_at <= now)
            .order_by(runs.c.id)
            .limit(limit)
            .with_for_update(skip_locked=True)
        )
        query = force_index(overdue, runs, "actorjobs_runs_expiring")
        rows = reinstate_superseded(connection, connection.execute(query).mappings().all())
        rows = reopen_superseded(connection, rows, now)
        values = {"state": RunState.EXPIRED.value, "finished_at": now, "reason": EXPIRED_REASON}
        update_all(connection, (row["id"] for row in rows), **values, unique_digest=finished_digest(connection))
        record_events(connection, build_events(rows, "expired", RunState.EXPIRED, now))
        return [replace(row_to_summary(row), state=RunState.EXPIRED) for row in rows]

    async def purge(self, keep: Periods, limit: int) -> PurgeResult:
        """Delete up to `limit` old records of each kind. Call again while `has_more` is set.

        Runs and batches are old `keep[state]` seconds after they finished, unless a run
        has its own `retention`. Calls must not overlap.
        """
        return await self._purger.purge(keep, limit)

    async def overdue(self, keep: Periods) -> float:
        """Return the seconds by which the deletion of a run or batch is most overdue."""
        return await self._purger.measure_delay(keep)
