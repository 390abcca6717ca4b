"""Store dashboard sessions, so that all dashboard processes share them."""

from __future__ import annotations

from datetime import timedelta
from typing import Final

from sqlalchemy import Connection, delete, insert, select

from actorjobs._store.context import Repository, reads, writes
from actorjobs._store.schema.tables import sessions

MAX_SESSIONS: Final = 100
"""The maximum number of sessions per user. The oldest session is evicted first."""


class SessionStore(Repository):
    """The session repository (`store.sessions`), keyed by session ID digest."""

    @writes
    def begin(self, connection: Connection, digest: str, name: str, token_mac: str, lifetime: timedelta) -> None:
        """Create a session for the user, and delete expired and excess sessions."""
        now = self._context.now(connection)
        digests = select(sessions.c.digest).where(sessions.c.namespace == self._context.namespace)
        newest = connection.scalars(digests.where(sessions.c.name == name).order_by(sessions.c.ends_at.desc())).all()
        expired = connection.scalars(digests.where(sessions.c.ends_at <= now)).all()
        stale = {*expired, *newest[MAX_SESSIONS - 1 :]}
        if stale:
            # Delete by primary key, because MySQL would otherwise lock all rows.
            connection.execute(delete(sessions).where(sessions.c.digest.in_(stale)))
        row = {"digest": digest, "name": name, "token_mac": token_mac, "ends_at": now + lifetime}
        connection.execute(insert(sessions).values(namespace=self._context.namespace, **row))

    @reads
    def find(self, connection: Connection, digest: str) -> tuple[str, str] | None:
        """Return the user name and token MAC, or `None` if missing or expired."""
        query = select(sessions.c.name, sessions.c.token_mac).where(
            sessions.c.digest == digest,
            sessions.c.namespace == self._context.namespace,
            sessions.c.ends_at > self._context.now(connection),
        )
        row = connection.execute(query).first()
        if row is None:
            return None
        name, token_mac = row
        return str(name), str(token_mac)

    @writes
    def end(self, connection: Connection, digest: str) -> None:
        """Delete the session."""
        conditions = sessions.c.digest == digest, sessions.c.namespace == self._context.namespace
        connection.execute(delete(sessions).where(*conditions))
