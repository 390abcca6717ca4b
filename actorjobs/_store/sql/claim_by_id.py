"""Claim specific runs, whether or not they are due."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from actorjobs._model.claims import Claim
from actorjobs._model.lifecycle import WAITING
from actorjobs._store.schema.connections import TextConnection
from actorjobs._store.schema.tables import WAITING_SQL
from actorjobs._store.sql.attempt_rows import CLAIMED_SQL, row_to_claim, waiting_row_to_claim
from actorjobs._store.sql.claim_fragments import start_attempt_sql
from actorjobs._store.sql.syntax import SqlSyntax, statement


class ClaimById:
    """The statements that claim runs by ID, prepared for one database."""

    def __init__(self, syntax: SqlSyntax) -> None:
        self._syntax = syntax
        start = f"UPDATE actorjobs_runs SET {start_attempt_sql(syntax.id_text, at=':at')}"
        # Filter by ID alone, or PostgreSQL may pick another index.
        locked_runs = f"FROM actorjobs_runs WHERE {syntax.in_ids} {syntax.skip_locked}"
        self._select = statement(syntax, f"SELECT {CLAIMED_SQL}, state {locked_runs}")
        self._start = statement(syntax, f"{start} WHERE {syntax.in_ids}")
        self._select_and_start = statement(
            syntax,
            f"\n{start} WHERE id = ANY (ARRAY(SELECT id {locked_runs})) AND {WAITING_SQL} RETURNING {CLAIMED_SQL}",
        )

    def claim(self, connection: TextConnection, run_ids: Sequence[str], owner: str, now: datetime) -> list[Claim]:
        """Claim the runs that are still waiting and are not locked elsewhere."""
        if not run_ids:
            return []
        values = {"ids": self._syntax.pack_ids(run_ids), "owner": owner, "at": now}
        if self._syntax.has_returning:
            return [row_to_claim(row) for row in connection.execute(self._select_and_start, values)]
        rows = [row for row in connection.execute(self._select, {"ids": values["ids"]}) if row[-1] in WAITING]
        claims = [waiting_row_to_claim(row, owner, now, self._syntax.to_datetime) for row in rows]
        if claims:
            connection.execute(self._start, values | {"ids": self._syntax.pack_ids([claim.run_id for claim in claims])})
        return claims
