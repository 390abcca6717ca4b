"""Portable column types, and the `among` condition.

Only the dialect in use is imported, because importing all of them takes several
megabytes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from datetime import UTC, datetime, timedelta
from types import MappingProxyType
from typing import Any

from sqlalchemy import BigInteger, Boolean, ColumnElement, Dialect, FunctionElement, String, Text, any_, bindparam
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.types import TypeDecorator, TypeEngine

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND = timedelta(microseconds=1)
# Placeholders for timestamps that Python cannot represent, such as the year 20260. Such
# values can only come from writes that bypass the store.
EARLIEST = datetime(1000, 1, 1, tzinfo=UTC)
LATEST = datetime.max.replace(tzinfo=UTC)


def to_micros(at: datetime, epoch: datetime = EPOCH) -> int:
    """Convert to microseconds since the epoch, the format of timestamps on SQLite."""
    return (at - epoch) // MICROSECOND


def from_micros(micros: int, epoch: datetime = EPOCH) -> datetime:
    try:
        return epoch + timedelta(microseconds=micros)
    except TypeError:
        return LATEST
    except OverflowError:
        return LATEST if micros > 0 else EARLIEST


class SchemaAdapter:
    """The column types and DDL options of one database, with portable defaults.

    Subclasses import SQLAlchemy's dialects inside their methods, because every adapter
    is loaded in every process.
    """

    binds_arrays = False
    """Whether `among` binds one array instead of one parameter per value."""
    has_partial_indexes = True
    table_options: tuple[tuple[str, str], ...] = ()
    """SQLAlchemy's dialect options for every table, without the dialect's prefix."""
    tuning: tuple[str, ...] = ()
    """Statements to execute after the tables are created."""
    aware_drivers: tuple[str, ...] = ()
    """Drivers that return aware timestamps, which need no `read_timestamp`."""
    columns_query = ""
    """The catalog query for the columns of all `actorjobs_` tables.

    Each row has the table name, column name, SQL type, whether the column is nullable,
    and whether it has a default.
    """
    indexes_query = ""
    """The catalog query for the valid unique indexes on all `actorjobs_` tables."""
    type_families: Mapping[str, tuple[str, float | None]] = MappingProxyType({})
    """The family and capacity of each SQL type that has synonyms or wider variants.

    A capacity of `None` means the size in the type's parentheses.
    """
    write_timestamp: Callable[[datetime], Any] = staticmethod(to_micros)
    read_timestamp: Callable[[Any], datetime] = staticmethod(from_micros)

    def timestamp_type(self) -> TypeEngine[Any]:
        return BigInteger()

    def short_text_type(self, dialect: Dialect, length: int) -> TypeEngine[Any]:
        return String(length)

    def long_text_type(self) -> TypeEngine[Any]:
        return Text()

    def serial_type(self) -> TypeEngine[Any]:
        return BigInteger()


ADAPTERS = defaultdict[str, SchemaAdapter](SchemaAdapter)
"""The adapters, keyed by the name of SQLAlchemy's dialect.

The backend registry fills this mapping, because SQLAlchemy passes only its own dialect
to a column type.
"""


class UtcDateTime(TypeDecorator[datetime]):
    """A timezone-aware timestamp with microsecond precision."""

    impl = BigInteger
    cache_ok = True

    def load_dialect_impl(self, dialect: Dialect) -> TypeEngine[Any]:
        return dialect.type_descriptor(ADAPTERS[dialect.name].timestamp_type())

    def result_processor(self, dialect: Dialect, coltype: object) -> Any:
        # Calling a conversion function for each timestamp would cost more than reading
        # the rest of the row.
        if dialect.driver in ADAPTERS[dialect.name].aware_drivers:
            return None
        return super().result_processor(dialect, coltype)

    def process_bind_param(self, value: datetime | None, dialect: Dialect) -> Any:
        return None if value is None else ADAPTERS[dialect.name].write_timestamp(value)

    def process_result_value(self, value: Any, dialect: Dialect) -> datetime | None:
        return None if value is None else ADAPTERS[dialect.name].read_timestamp(value)


class ShortText(TypeDecorator[str]):
    """A short identifier that is compared byte by byte, including trailing spaces."""

    impl = String
    cache_ok = True

    def __init__(self, length: int) -> None:
        super().__init__(length)
        self.length = length

    def load_dialect_impl(self, dialect: Dialect) -> TypeEngine[Any]:
        return dialect.type_descriptor(ADAPTERS[dialect.name].short_text_type(dialect, self.length))


class Serial(TypeDecorator[int]):
    """A 64-bit primary key that the database generates."""

    impl = BigInteger
    cache_ok = True

    def load_dialect_impl(self, dialect: Dialect) -> TypeEngine[Any]:
        return dialect.type_descriptor(ADAPTERS[dialect.name].serial_type())


class LongText(TypeDecorator[str]):
    """Text of unlimited length."""

    impl = Text
    cache_ok = True

    def load_dialect_impl(self, dialect: Dialect) -> TypeEngine[Any]:
        # Avoid `type_descriptor`, which turns TEXT into VARCHAR for some drivers.
        return ADAPTERS[dialect.name].long_text_type()


class JsonText(LongText):
    """JSON text of unlimited length."""

    cache_ok = True


class Flag(Boolean):
    """A boolean that leaves corrupt values detectable.

    SQLAlchemy's `Boolean` would read arbitrary text in the column as `True`.
    """

    def result_processor(self, dialect: Dialect, coltype: object) -> Any:
        def read(value: Any) -> Any:
            return bool(value) if isinstance(value, int) else value

        return read


def among(column: ColumnElement[Any], ids: Collection[str] | None = None) -> ColumnElement[bool]:
    """Build a condition that the column is in `ids`.

    If `ids` is omitted, the values come from the statement's `ids` parameter.
    """
    name = "ids" if ids is None else None
    values = list(ids or ())
    array: ColumnElement[Any] = bindparam(name, values)
    return _Among(column.in_(bindparam(name, values, expanding=True)), column == any_(array))


class _Among(FunctionElement[bool]):
    inherit_cache = True


@compiles(_Among)
def _compile_among(element: _Among, compiler: Any, **options: Any) -> Any:
    as_list, as_array = element.clauses
    return compiler.process(as_array if ADAPTERS[compiler.dialect.name].binds_arrays else as_list, **options)
