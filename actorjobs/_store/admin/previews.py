"""Store what the dashboard has previewed, because the confirmation can reach another process."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import timedelta
from typing import Final

from sqlalchemy import Connection, delete, insert, select

from actorjobs._store.context import Repository, reads, writes
from actorjobs._store.schema.columns import among
from actorjobs._store.schema.tables import previews
from actorjobs._support.sequences import batched

PREVIEW_LIFETIME: Final = timedelta(minutes=30)
PART_SIZE: Final = 10_000
"""The number of IDs per row, which keeps a statement well below MySQL's packet limit."""


class PreviewStore(Repository):
    """The preview repository, available as `store.previews`."""

    @writes
    def add(self, connection: Connection, preview_id: str, ids: Sequence[str]) -> None:
        """Store the IDs of a preview, and delete the expired previews."""
        namespace = self._context.namespace
        now = self._context.now(connection)
        query = select(previews.c.id).distinct().where(previews.c.namespace == namespace, previews.c.ends_at <= now)
        if expired := connection.scalars(query).all():
            # Delete by primary key, because MySQL would otherwise lock all rows.
            connection.execute(delete(previews).where(among(previews.c.id, expired)))
        row = {"id": preview_id, "namespace": namespace, "ends_at": now + PREVIEW_LIFETIME}
        parts = list(batched(ids, PART_SIZE)) or [()]  # An empty preview needs a row too.
        for number, part in enumerate(parts):
            connection.execute(insert(previews).values(**row, part=number, run_ids=" ".join(part)))

    @reads
    def find(self, connection: Connection, preview_id: str) -> Sequence[str] | None:
        """Return the IDs of a preview in their original order, or `None` if it is missing or expired."""
        query = select(previews.c.run_ids).where(
            previews.c.id == preview_id,
            previews.c.namespace == self._context.namespace,
            previews.c.ends_at > self._context.now(connection),
        )
        parts = connection.scalars(query.order_by(previews.c.part)).all()
        return " ".join(parts).split() if parts else None
