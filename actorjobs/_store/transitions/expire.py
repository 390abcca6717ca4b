"""Expire the runs that have missed their start deadline."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from sqlalchemy import Connection, text

from actorjobs._model.run import RunState
from actorjobs._store import states
from actorjobs._store.context import Repository, build_events, record_events, writes
from actorjobs._store.records import RunSummary
from actorjobs._store.schema.bulk import update_all
from actorjobs._store.schema.columns import force_index
from actorjobs._store.schema.tables import WAITING_SQL, runs
from actorjobs._store.sql.run_rows import row_to_summary
from actorjobs._store.sql.run_types import SummaryRow

EXPIRED_REASON = "expired before it could start"


class ExpiryStore(Repository):
    """The repository behind `store.expirations`."""

    @writes
    def expire(self, connection: Connection, limit: int) -> Sequence[RunSummary]:
        """Expire up to `limit` waiting runs whose start deadline has passed."""
        now = self._context.now(connection)
        overdue = (
            SummaryRow.select(runs)
            .where(runs.c.namespace == self._context.namespace, text(WAITING_SQL), runs.c.expires_at <= now)
            .order_by(runs.c.id)
            .limit(limit)
            .with_for_update(skip_locked=True)
        )
        query = force_index(overdue, runs, "actorjobs_runs_expiring")
        rows = SummaryRow.read_all(connection.execute(query).mappings())
        update_all(connection, (row.id for row in rows), **states.ended(RunState.EXPIRED, now), reason=EXPIRED_REASON)
        record_events(connection, build_events(rows, "expired", RunState.EXPIRED, now))
        return [replace(row_to_summary(row), state=RunState.EXPIRED) for row in rows]
