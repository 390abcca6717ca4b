"""Portable column types, and the SQL expressions that depend on them.

Only the dialect in use is imported, because importing all of them takes several
megabytes.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import cache
from types import MappingProxyType
from typing import Any, ClassVar, TypeAlias

from sqlalchemy import (
    BigInteger,
    Boolean,
    Column,
    ColumnElement,
    Connection,
    Dialect,
    FromClause,
    FunctionElement,
    Insert,
    Select,
    String,
    Table,
    Text,
    and_,
    any_,
    bindparam,
    false,
    func,
)
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql import operators
from sqlalchemy.types import BINARY, NullType, TypeDecorator, TypeEngine

from actorjobs._jobs.dispatch.stored_fields import TRACEPARENT
from actorjobs._model.run import is_run_id

Values: TypeAlias = Mapping[Any, Any]
"""Values by column name."""

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND = timedelta(microseconds=1)
# Placeholders for timestamps that Python cannot represent, such as the year 20260. Such
# values can only come from writes that bypass the store.
EARLIEST = datetime(1000, 1, 1, tzinfo=UTC)
LATEST = datetime.max.replace(tzinfo=UTC)


def to_micros(at: datetime) -> int:
    """Convert to microseconds since the epoch, the format of timestamps on SQLite."""
    return (at - EPOCH) // MICROSECOND


def from_micros(micros: int) -> datetime:
    try:
        return EPOCH + timedelta(microseconds=micros)
    except TypeError:
        return LATEST
    except OverflowError:
        return LATEST if micros > 0 else EARLIEST


def to_bytes(text: str) -> bytes:
    """Convert a valid ID or trace context to its stored form."""
    return bytes.fromhex(text.replace("-", ""))


def to_digits(text: str) -> str:
    """Convert a valid ID or trace context to the digits of its stored form."""
    return text.replace("-", "")


def read_id(value: Any) -> str:
    """Convert the driver's value for an ID column to a string."""
    if type(value) is not bytes:
        return str(value)
    digits = value.hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


class SchemaAdapter:
    """The column types, catalog queries, and bulk writes of one database, with portable defaults.

    Subclasses import SQLAlchemy's dialects inside their methods, because every adapter
    is loaded in every process.
    """

    binds_arrays = False
    """Whether `among` binds one array instead of one parameter per value."""
    index_hint = ""
    """A template for the hint of `force_index`, if the planner needs one."""
    aware_drivers: tuple[str, ...] = ()
    """Drivers that return aware timestamps, which need no `read_timestamp`."""
    columns_query = ""
    """The catalog query for the columns of all `actorjobs_` tables.

    Each row has the table name, column name, SQL type, whether the column is nullable,
    and whether it has a default.
    """
    indexes_query = ""
    """The catalog query for the valid indexes on those tables, with the columns `name` and `is_unique`."""
    type_families: Mapping[str, tuple[str, float | None]] = MappingProxyType({})
    """The family and capacity of each SQL type that has synonyms or wider variants.

    A capacity of `None` means the size in the type's parentheses.
    """
    database_name = "''"
    """An expression for the name of the session's database on its server."""
    has_uuid_type = False
    """Whether the database has a UUID type, whose parameters are strings."""
    id_text = ""
    """A template that converts the ID column `{0}` to a canonical string."""
    id_digits = "lower(hex({0}))"
    """A template like `id_text`, but without hyphens."""
    id_aggregate = "{function}({0})"
    """A template that applies `min` or `max` to the ID column `{0}`."""
    epoch_micros = "{0}"
    """A template that converts the timestamp `{0}` to microseconds since the epoch."""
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

    def binary_type(self, dialect: Dialect, size: int) -> TypeEngine[Any]:
        return BINARY(size)

    def uuid_type(self, dialect: Dialect) -> TypeEngine[Any]:
        return self.binary_type(dialect, Uuid.size)

    def binary_writer(self, dialect: Dialect) -> Callable[[str], Any]:
        """Return the function that converts a string to a parameter of `binary_type`."""
        return to_bytes

    def delete_among(self, connection: Connection, column: Column[str], values: Sequence[str]) -> None:
        connection.execute(column.table.delete().where(among(column, values)))

    def insert_rows(self, connection: Connection, statement: Insert, rows: Sequence[Values]) -> None:
        connection.execute(statement, rows)

    def write_rows(
        self,
        connection: Connection,
        table: Table,
        matched: Sequence[str],
        assigned: Sequence[str],
        rows: Sequence[Sequence[Any]],
    ) -> None:
        """Update the matching rows, or delete them if no column is assigned.

        Each of `rows` has the values of the `matched` columns, then those of the
        `assigned` columns. PostgreSQL's drivers pipeline an `executemany`.
        """
        statement = _build_write(table, tuple(matched), delete=not assigned)
        names = [*(f"of_{name}" for name in matched), *assigned]
        connection.execute(statement, [dict(zip(names, row, strict=True)) for row in rows])


@cache
def _build_write(table: Table, matched: tuple[str, ...], *, delete: bool) -> Any:
    statement = table.delete() if delete else table.update()
    return statement.where(*(table.c[name] == bindparam(f"of_{name}") for name in matched))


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


class HexBytes(TypeDecorator[str]):
    """A string of lowercase hexadecimal digits that is stored as `size` bytes.

    Testing for equality with a malformed string matches no rows. Any other use of one
    raises `ValueError`.

    SQLite and MySQL compare bytes with text without an error, and find no match. Raw
    SQL must therefore convert its parameters with `to_bytes`, and its results with
    `read`.
    """

    impl = NullType
    cache_ok = True
    size: ClassVar[int]
    pattern: ClassVar[re.Pattern[str]]

    def __init__(self, strict: bool = True) -> None:
        super().__init__()
        self.strict = strict

    @staticmethod
    def read(value: Any) -> str:
        """Convert the driver's value to a string."""
        digits: str = value.hex()
        return digits

    def load_dialect_impl(self, dialect: Dialect) -> TypeEngine[Any]:
        return ADAPTERS[dialect.name].binary_type(dialect, self.size)

    def coerce_compared_value(self, op: Any, value: Any) -> Any:
        return type(self)(strict=False) if op in (operators.eq, operators.in_op) else self

    def _writer(self, dialect: Dialect) -> Callable[[str], Any]:
        return ADAPTERS[dialect.name].binary_writer(dialect)

    def bind_processor(self, dialect: Dialect) -> Any:
        write, is_valid = self._writer(dialect), self.pattern.fullmatch

        def process(value: str | None) -> Any:
            if value is not None and is_valid(value):
                return write(value)
            if value is not None and self.strict:
                raise ValueError(f"Expected a valid {type(self).__name__}, got {value[:64]!r}.")
            return None

        return process

    def result_processor(self, dialect: Dialect, coltype: object) -> Any:
        read = self.read

        def process(value: Any) -> str | None:
            return None if value is None else read(value)

        return process


class Uuid(HexBytes):
    """The ID of a run, batch, or message, which sorts like its canonical string.

    Use `id_text` to compare it with a text column.
    """

    cache_ok = True
    size = 16
    pattern = re.compile("[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")
    read = staticmethod(read_id)

    def load_dialect_impl(self, dialect: Dialect) -> TypeEngine[Any]:
        return ADAPTERS[dialect.name].uuid_type(dialect)

    def _writer(self, dialect: Dialect) -> Callable[[str], Any]:
        return str if ADAPTERS[dialect.name].has_uuid_type else super()._writer(dialect)


class SpanId(HexBytes):
    """The ID of a span."""

    cache_ok = True
    size = 8
    pattern = re.compile("[0-9a-f]{16}")


class TraceId(HexBytes):
    """The ID of a trace."""

    cache_ok = True
    size = 16
    pattern = re.compile("[0-9a-f]{32}")


class Traceparent(HexBytes):
    """A W3C `traceparent`: its version, trace ID, span ID, and flags."""

    cache_ok = True
    size = 26
    pattern = TRACEPARENT

    @staticmethod
    def read(value: Any) -> str:
        digits = value.hex()
        return f"{digits[:2]}-{digits[2:34]}-{digits[34:50]}-{digits[50:]}"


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
    is_id = isinstance(column.type, Uuid)
    items: Any = bindparam(name, values, expanding=True, type_=Uuid(strict=False) if is_id else None)
    array: Any = bindparam(name, values, type_=_ValidIds() if is_id else None)
    return _Among(column.in_(items), column == any_(_IdArray(array) if is_id else array))


class _Among(FunctionElement[bool]):
    inherit_cache = True


@compiles(_Among)
def _compile_among(element: _Among, compiler: Any, **options: Any) -> Any:
    as_list, as_array = element.clauses
    return compiler.process(as_array if ADAPTERS[compiler.dialect.name].binds_arrays else as_list, **options)


ID_ARRAY_SQL = "CAST((SELECT CAST(CAST({0} AS text[]) AS uuid[])) AS uuid[])"
"""A template that converts the array parameter `{0}` to IDs, if arrays are supported.

The parameter is text, because an array of UUIDs makes asyncpg read the catalog on each
new connection. The subquery hides the array's length. A plan for one ID looks cheaper than
the cached plan for ten, so PostgreSQL would plan the statement again for every execution.
"""


class _ValidIds(TypeDecorator[Collection[str]]):
    impl = NullType
    cache_ok = True

    def process_bind_param(self, value: Collection[str] | None, dialect: Dialect) -> list[str]:
        return list(filter(is_run_id, value or ()))


def id_text(column: ColumnElement[str]) -> ColumnElement[str]:
    """Convert an ID column to a canonical string.

    A comparison with the result can use an index on the other operand, but not one on
    the ID. There is no inverse, because SQLite lacks `unhex` before version 3.41.
    """
    return _IdText(column)


def id_digits(column: ColumnElement[str]) -> ColumnElement[str]:
    """Convert an ID column to 32 lowercase hexadecimal digits."""
    return _IdDigits(column)


def epoch_micros(timestamp: ColumnElement[Any]) -> ColumnElement[int]:
    """Convert a timestamp to microseconds since the epoch."""
    return _EpochMicros(timestamp)


def is_found(query: Any) -> ColumnElement[bool]:
    """Build the condition that a query for a non-null column has a row.

    With EXISTS, the planner may join the tables and read all of their rows.
    """
    found: ColumnElement[bool] = query.limit(1).scalar_subquery().is_not(None)
    return found


def unindexed(*conditions: ColumnElement[bool]) -> ColumnElement[bool]:
    """Combine conditions so that they filter rows, but the planner cannot choose an index for them."""
    return func.coalesce(and_(*conditions), false())


def force_index(query: Select[*tuple[Any, ...]], table: FromClause, index: str) -> Select[Any]:
    """Make a query use an index on MySQL and MariaDB.

    InnoDB locks every entry that it scans. Its statistics also count NULL as one value,
    so the planner avoids an index on a column that is usually NULL.
    """
    for name, adapter in ADAPTERS.items():
        if adapter.index_hint:
            query = query.with_hint(table, adapter.index_hint.format(index), name)
    return query


def has_short_id(column: ColumnElement[str], short_id: str) -> ColumnElement[bool]:
    """Build a condition that an ID starts with a short ID, as a range of the ID's index."""
    return column.between(f"{short_id}-000000000000", f"{short_id}-ffffffffffff")


def id_ends_with(column: ColumnElement[str], suffix: str) -> ColumnElement[bool]:
    """Build a condition that an ID's canonical string ends with the suffix."""
    # The first test is much faster on SQLite, but ignores the positions of hyphens.
    return and_(id_digits(column).endswith(suffix.replace("-", "")), id_text(column).endswith(suffix))


def min_id(column: ColumnElement[str]) -> ColumnElement[str]:
    """Build an aggregate for the lowest ID. PostgreSQL has no `min` for UUIDs."""
    return _MinId(column)


def max_id(column: ColumnElement[str]) -> ColumnElement[str]:
    """Build an aggregate for the highest ID. PostgreSQL has no `max` for UUIDs."""
    return _MaxId(column)


class _Template(FunctionElement[Any]):
    """A function of one argument, whose SQL comes from the schema adapter."""

    inherit_cache = True

    def render(self, adapter: SchemaAdapter, argument: str) -> str:
        raise NotImplementedError


@compiles(_Template)
def _compile_template(element: _Template, compiler: Any, **options: Any) -> str:
    [argument] = element.clauses
    return element.render(ADAPTERS[compiler.dialect.name], compiler.process(argument, **options))


class _IdArray(_Template):
    inherit_cache = True

    def render(self, adapter: SchemaAdapter, argument: str) -> str:
        return ID_ARRAY_SQL.format(argument)


class _IdText(_Template):
    inherit_cache = True
    type = String()

    def render(self, adapter: SchemaAdapter, argument: str) -> str:
        return adapter.id_text.format(argument)


class _IdDigits(_Template):
    inherit_cache = True
    type = String()

    def render(self, adapter: SchemaAdapter, argument: str) -> str:
        return adapter.id_digits.format(argument)


class _EpochMicros(_Template):
    inherit_cache = True
    type = BigInteger()

    def render(self, adapter: SchemaAdapter, argument: str) -> str:
        return adapter.epoch_micros.format(argument)


class _MinId(_Template):
    inherit_cache = True
    type = Uuid()

    def render(self, adapter: SchemaAdapter, argument: str) -> str:
        return adapter.id_aggregate.format(argument, function="min")


class _MaxId(_Template):
    inherit_cache = True
    type = Uuid()

    def render(self, adapter: SchemaAdapter, argument: str) -> str:
        return adapter.id_aggregate.format(argument, function="max")
