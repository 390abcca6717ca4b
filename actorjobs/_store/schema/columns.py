"""The types of columns, the same on all databases: times, identifiers and long texts. And `among`.

Only the dialect in use is imported: all of them together take several megabytes.
"""

from __future__ import annotations

from collections.abc import Collection
from datetime import UTC, datetime, timedelta
from typing import Any

from sqlalchemy import BigInteger, Boolean, ColumnElement, Dialect, FunctionElement, String, Text, any_, bindparam
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.types import TypeDecorator, TypeEngine

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND = timedelta(microseconds=1)
EARLIEST, LATEST = datetime(1000, 1, 1, tzinfo=UTC), datetime.max.replace(tzinfo=UTC)
"""They stand for times that Python cannot read, such as the year 20260. Somebody has written these past the store."""


def to_micros(at: datetime, epoch: datetime = EPOCH) -> int:
    """Microseconds since the epoch: how SQLite keeps an instant."""
    return (at - epoch) // MICROSECOND


def from_micros(micros: int, epoch: datetime = EPOCH) -> datetime:
    try:
        return epoch + timedelta(microseconds=micros)
    except TypeError:
        return LATEST
    except OverflowError:
        return LATEST if micros > 0 else EARLIEST


def to_naive(at: datetime) -> datetime:
    """The time as MySQL and MariaDB store it: UTC without a time zone."""
    return at.astimezone(UTC).replace(tzinfo=None)


def from_naive(at: Any) -> datetime:
    """The driver gives MariaDB's zero date as text."""
    return at.replace(tzinfo=UTC) if isinstance(at, datetime) else EARLIEST


MYSQL = ("mysql", "mariadb")
"""How SQLAlchemy may name a dialect of that family."""


class UtcDateTime(TypeDecorator[datetime]):
    """An aware instant: `timestamptz` on PostgreSQL, `DATETIME(6)` in UTC on MySQL and MariaDB (a `TIMESTAMP` ends in
    2038), integer microseconds since the epoch on SQLite."""

    impl = BigInteger
    cache_ok = True

    def load_dialect_impl(self, dialect: Dialect) -> TypeEngine[Any]:
        if dialect.name == "postgresql":
            from sqlalchemy.dialects import postgresql

            return dialect.type_descriptor(postgresql.TIMESTAMP(timezone=True))
        if dialect.name in MYSQL:
            from sqlalchemy.dialects import mysql

            return dialect.type_descriptor(mysql.DATETIME(fsp=6))
        return dialect.type_descriptor(BigInteger())

    def result_processor(self, dialect: Dialect, coltype: object) -> Any:
        """None for asyncpg, whose times are aware: a call for each would take longer than all else about a row."""
        return None if dialect.driver == "asyncpg" else super().result_processor(dialect, coltype)

    def process_bind_param(self, value: datetime | None, dialect: Dialect) -> Any:
        if value is None or dialect.name == "postgresql":
            return value
        return to_naive(value) if dialect.name in MYSQL else to_micros(value)

    def process_result_value(self, value: Any, dialect: Dialect) -> datetime | None:
        if value is None:
            return None
        if dialect.name == "postgresql":
            found: datetime = value
            return found if found.tzinfo else found.astimezone(UTC)  # Django without USE_TZ reads local times
        return from_naive(value) if dialect.name in MYSQL else from_micros(value)


class Word(TypeDecorator[str]):
    """A short identifier, compared byte by byte on every database, with spaces at its end."""

    impl = String
    cache_ok = True

    def __init__(self, length: int) -> None:
        super().__init__(length)
        self.length = length

    def load_dialect_impl(self, dialect: Dialect) -> TypeEngine[Any]:
        if dialect.name == "postgresql":
            from sqlalchemy.dialects import postgresql

            return dialect.type_descriptor(postgresql.VARCHAR(self.length, collation="C"))
        if dialect.name in MYSQL:
            from sqlalchemy.dialects import mysql

            return dialect.type_descriptor(mysql.VARCHAR(self.length, charset="utf8mb4", collation=_bytewise(dialect)))
        return dialect.type_descriptor(String(self.length))


def _bytewise(dialect: Any) -> str:
    """The collation without padding, whose name differs on the two servers. (Under `utf8mb4_bin`, which both have, 'a'
    and 'a ' are one key.) MySQL has it since 8.0.17."""
    return "utf8mb4_nopad_bin" if dialect.is_mariadb else "utf8mb4_0900_bin"


class LongText(TypeDecorator[str]):
    """Text without a limit of the column's own: MySQL's TEXT would end at 64 KiB."""

    impl = Text
    cache_ok = True

    def load_dialect_impl(self, dialect: Dialect) -> TypeEngine[Any]:
        if dialect.name not in MYSQL:
            return self.impl_instance
        from sqlalchemy.dialects import mysql

        return dialect.type_descriptor(mysql.LONGTEXT(charset="utf8mb4", collation="utf8mb4_bin"))


class JsonText(LongText):
    """The same with JSON."""

    cache_ok = True


class Flag(Boolean):
    """A truth value. SQLAlchemy would read any text that somebody has written there as True."""

    def result_processor(self, dialect: Dialect, coltype: object) -> Any:
        def read(value: Any) -> Any:
            return bool(value) if isinstance(value, int) else value

        return read


def among(column: ColumnElement[Any], ids: Collection[str] | None = None) -> ColumnElement[bool]:
    """Whether the column has one of many ids. Without `ids`, they are the list in the statement's parameter `ids`.

    PostgreSQL gets them as one array: it would plan a statement anew for each number of parameters."""
    name, values = "ids" if ids is None else None, [*(ids or ())]
    array: ColumnElement[Any] = bindparam(name, values)
    return _Among(column.in_(bindparam(name, values, expanding=True)), column == any_(array))


class _Among(FunctionElement[bool]):
    inherit_cache = True


@compiles(_Among)
def _among_in_sql(element: _Among, compiler: Any, **options: Any) -> Any:
    as_list, as_array = element.clauses
    return compiler.process(as_array if compiler.dialect.name == "postgresql" else as_list, **options)
