"""The vendor error codes that the store handles, grouped by meaning."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from ssl import SSLCertVerificationError
from typing import Any, TypeAlias

from sqlalchemy.exc import DBAPIError

Code: TypeAlias = str | int | None


@dataclass(frozen=True, kw_only=True)
class ErrorCodes:
    """The error codes of one database."""

    read_code: Callable[[Any], Code] = lambda _error: None
    """A function that extracts the code from a driver exception."""
    retryable: Collection[Code] = ()
    """The transaction was rolled back, as in a deadlock, and a retry may succeed."""
    stale_statement: Collection[Code] = ()
    """A migration has invalidated a prepared statement, which the driver prepares again for a retry."""
    lock_timeout: Collection[Code] = ()
    brief_lock_timeout: Collection[Code] = ()
    """A `SqlSyntax.lock_with_timeout` query timed out."""
    permission_denied: Collection[Code] = ()
    login_rejected: Collection[Code] = ()
    client_rejected: Collection[Code] = ()
    """The user may not connect at all, or not from this host."""
    unknown_database: Collection[Code] = ()
    database_denied: Collection[Code] = ()
    """The database is missing or hidden from this user."""
    too_many_connections: Collection[Code] = ()
    schema_mismatch: Collection[Code] = ()
    """A table, column or index is missing or has another type."""
    stale_sequence: Mapping[Code, str] = field(default_factory=dict[Code, str])
    """A sequence generated an ID that its table already contains.

    Each code maps to the SQL that repairs the sequence.
    """
    certificate_advice: str = ""
    """The advice for a server certificate that fails verification."""

    def code(self, error: BaseException) -> Code:
        """Return the code of an exception from SQLAlchemy or from the driver."""
        return self.read_code(error.orig if isinstance(error, DBAPIError) else error)

    def explain(self, error: BaseException) -> str | None:
        """Return the end of the sentence "The store at URL ...", or `None`."""
        if is_certificate_error(error.orig if isinstance(error, DBAPIError) else error):
            return f"has a certificate that could not be verified. {self.certificate_advice}"
        code = self.code(error)
        explanations = (
            (self.login_rejected, "rejected the login. Check the user and password in the URL."),
            (
                self.client_rejected,
                "does not allow this user to connect. Check the user in the URL and the hosts it may connect from.",
            ),
            (self.unknown_database, "has no such database. Check the name in the URL, or create the database."),
            (
                self.database_denied,
                "has no such database, or this user cannot access it. "
                "Check the name, create the database, or grant the user privileges on it.",
            ),
            (self.too_many_connections, "has reached its connection limit."),
            (self.lock_timeout, "is locked by another transaction."),
            (self.retryable, "rolled back a transaction after a serialization failure or deadlock. Try again."),
            (self.schema_mismatch, "does not have the schema that this release expects. Run `actorjobs db check`."),
            (
                self.stale_sequence,
                "has a sequence that is behind its table, as after logical replication. "
                f"As the owner of the tables, run: {self.stale_sequence.get(code)}",
            ),
        )
        return next((message for codes, message in explanations if code in codes), None)


def is_certificate_error(error: BaseException | None) -> bool:
    """Return `True` if a failed verification of the server's certificate caused the error."""
    return error is not None and (isinstance(error, SSLCertVerificationError) or is_certificate_error(error.__cause__))
