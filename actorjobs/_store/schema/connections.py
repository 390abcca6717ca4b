"""The operations that the stand-ins for a SQLAlchemy `Connection` support.

On PostgreSQL, the most frequent statements go straight to the driver, through a
*stand-in*. A function that may receive one takes a protocol from this module, which a real
`Connection` satisfies too. Pass such a function by name or in a lambda, because mypy does
not check the remaining parameters of a `partial`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol, TypeAlias, TypeVarTuple, overload

from sqlalchemy import Connection, Result, Select, TextClause

Columns = TypeVarTuple("Columns")

TextRow: TypeAlias = Sequence[Any]
"""A row of a text statement. It may be the driver's own, so read its columns by position."""


class TextConnection(Protocol):
    """A connection that executes `text()` statements."""

    def execute(self, statement: TextClause, parameters: Mapping[str, Any] = ..., /) -> Iterable[TextRow]: ...


class LookupConnection(Protocol):
    """A `TextConnection` that also executes *lookups*, which are `select()` expressions."""

    @overload
    def execute(self, statement: Select[*Columns], parameters: Mapping[str, Any] = ..., /) -> Result[*Columns]: ...
    @overload
    def execute(self, statement: TextClause, parameters: Mapping[str, Any] = ..., /) -> Iterable[TextRow]: ...


class PipelinedConnection(ABC):
    """A connection that can send several executions of a statement in one round trip."""

    @abstractmethod
    def fetch_many(self, statement: TextClause, parameters: Sequence[Mapping[str, Any]]) -> list[TextRow]:
        """Implement the function `fetch_many`, atomically even in autocommit mode."""


def fetch_many(
    connection: TextConnection, statement: TextClause, parameters: Sequence[Mapping[str, Any]]
) -> list[TextRow]:
    """Execute a statement once per set of parameters, in order, and return all rows.

    The executions share a transaction, and count as one statement for
    `Database.write_statement`. Under READ COMMITTED, each has its own snapshot.
    """
    if isinstance(connection, PipelinedConnection):
        return connection.fetch_many(statement, parameters)
    return [row for values in parameters for row in connection.execute(statement, values)]


def require_sqlalchemy(connection: TextConnection) -> Connection:
    """Narrow a connection's type in the SQL for SQLite or MySQL, which have no stand-ins.

    Raises:
        TypeError: The connection is a stand-in.
    """
    if not isinstance(connection, Connection):
        raise TypeError(f"Expected a SQLAlchemy Connection, got {type(connection).__name__}.")
    return connection
