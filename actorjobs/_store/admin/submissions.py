"""Store the dashboard's form submissions, so that every process recognizes a repeat."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Final

from sqlalchemy import Connection, delete, select, update

from actorjobs._store.context import Repository, writes
from actorjobs._store.schema.tables import submissions

LIFETIME: Final = timedelta(days=1)
MAX_PURGED: Final = 100
"""The maximum number of expired submissions that one claim deletes."""


class SubmissionStore(Repository):
    """The submission repository (`store.submissions`). Digests are unique across namespaces."""

    @writes
    def claim(self, connection: Connection, digest: str) -> tuple[bool, str | None]:
        """Claim a submission, and delete expired submissions.

        Returns:
            Whether the caller got the claim, and the location that an earlier claimant has
            recorded, if any.
        """
        now = self._context.now(connection)
        self._purge(connection, now)
        # MySQL's row count doesn't tell whether an insert was ignored. So the row starts out
        # expired, and the claim goes to the one transaction that renews it.
        row = {"digest": digest, "namespace": self._context.namespace, "ends_at": now}
        connection.execute(self._context.dialect.insert_or_ignore(submissions), [row])
        is_same = submissions.c.digest == digest
        expired = update(submissions).where(is_same, submissions.c.ends_at <= now)
        if connection.execute(expired.values(location=None, ends_at=now + LIFETIME)).rowcount:
            return True, None
        return False, connection.scalar(select(submissions.c.location).where(is_same))

    @writes
    def record(self, connection: Connection, digest: str, location: str) -> None:
        """Record the result of a claimed submission."""
        connection.execute(update(submissions).where(submissions.c.digest == digest).values(location=location))

    @writes
    def release(self, connection: Connection, digest: str) -> None:
        """Delete a claim that has no result."""
        connection.execute(delete(submissions).where(submissions.c.digest == digest, submissions.c.location.is_(None)))

    @writes
    def erase_queries(self, connection: Connection) -> None:
        """Blank the locations that have a query string, which may be a search for a person. Repeats stay refused."""
        conditions = submissions.c.namespace == self._context.namespace, submissions.c.location.contains("?")
        connection.execute(update(submissions).where(*conditions).values(location=""))

    def _purge(self, connection: Connection, now: datetime) -> None:
        conditions = submissions.c.namespace == self._context.namespace, submissions.c.ends_at <= now
        digests = connection.scalars(select(submissions.c.digest).where(*conditions).limit(MAX_PURGED)).all()
        if digests:
            # Delete by primary key, because MySQL would otherwise lock all rows.
            connection.execute(delete(submissions).where(submissions.c.digest.in_(digests), *conditions))
