"""Who is signed in to the dashboard. Every process that serves it knows the same sessions."""

from __future__ import annotations

from datetime import timedelta
from typing import Final

from sqlalchemy import Connection, delete, insert, or_, select

from actorjobs._store.context import Repository, reads, writes
from actorjobs._store.schema.tables import sessions

MOST_SESSIONS: Final = 100
"""Of one user. The oldest one ends when there would be more."""


class SessionStore(Repository):
    """`store.sessions`. A session is known by the digest of its id."""

    @writes
    def begin(self, connection: Connection, digest: str, name: str, proof: str, lifetime: timedelta) -> None:
        """Keep a new session of the user with this name, and delete those that are over."""
        now, mine = self._context.now(connection), sessions.c.namespace == self._context.namespace
        newest = select(sessions.c.digest).where(mine, sessions.c.name == name).order_by(sessions.c.ends_at.desc())
        too_many = connection.execute(newest).scalars().all()[MOST_SESSIONS - 1 :]
        over = select(sessions.c.digest).where(mine, or_(sessions.c.ends_at <= now, sessions.c.digest.in_(too_many)))
        if digests := connection.execute(over).scalars().all():  # by their keys: MySQL would lock all rows
            connection.execute(delete(sessions).where(sessions.c.digest.in_(digests)))
        row = {"digest": digest, "name": name, "token_mac": proof, "ends_at": now + lifetime}
        connection.execute(insert(sessions).values(namespace=self._context.namespace, **row))

    @reads
    def find(self, connection: Connection, digest: str) -> tuple[str, str] | None:
        """The name and the proof of the session. None if there is none, or if it is over."""
        query = select(sessions.c.name, sessions.c.token_mac).where(
            sessions.c.digest == digest,
            sessions.c.namespace == self._context.namespace,
            sessions.c.ends_at > self._context.now(connection),
        )
        row = connection.execute(query).first()
        return None if row is None else (str(row.name), str(row.token_mac))

    @writes
    def end(self, connection: Connection, digest: str) -> None:
        """Delete the session."""
        mine = sessions.c.digest == digest, sessions.c.namespace == self._context.namespace
        connection.execute(delete(sessions).where(*mine))
