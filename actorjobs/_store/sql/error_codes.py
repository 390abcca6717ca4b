"""The vendor error codes that the store acts on, grouped by meaning."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from sqlalchemy.exc import DBAPIError

Code: TypeAlias = str | int | None


@dataclass(frozen=True, kw_only=True)
class ErrorCodes:
    """The error codes of one database."""

    read_code: Callable[[Any], Code] = lambda _error: None
    """Extracts the code from an exception of the driver."""
    retryable: Collection[Code] = ()
    """The transaction was rolled back and may succeed next time, as after a deadlock."""
    lock_timeout: Collection[Code] = ()
    brief_lock_timeout: Collection[Code] = ()
    """A `SqlSyntax.locks_briefly` query timed out."""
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
    """A sequence generated an id that its table already contains. Each code maps to the SQL that repairs it."""

    def code(self, error: BaseException) -> Code:
        """Return the code of an exception from SQLAlchemy or from the driver."""
        return self.read_code(error.orig if isinstance(error, DBAPIError) else error)

    def explain(self, error: BaseException) -> str | None:
        """Return the end of a sentence about the store, or `None` for other errors."""
        code = self.code(error)
        explanations = (
            (self.login_rejected, "refuses the login: check the user and the password in its address"),
            (
                self.client_rejected,
                "does not let this user in: check the user in its address, and from where it may connect",
            ),
            (self.unknown_database, "has no such database: check the name in its address, or create the database"),
            (
                self.database_denied,
                "has no such database, or none for this user: check the name, create it, or grant the user rights",
            ),
            (self.too_many_connections, "takes no more connections"),
            (self.lock_timeout, "is locked by another transaction"),
            (self.retryable, "rolled back a transaction after a serialization failure or deadlock: try again"),
            (self.schema_mismatch, "does not have the schema that this release expects: run `actorjobs db check`"),
            (
                self.stale_sequence,
                "has a sequence that is behind its table, as after logical replication. "
                f"As the owner of the tables, run: {self.stale_sequence.get(code)}",
            ),
        )
        return next((message for codes, message in explanations if code in codes), None)
