"""The base class for the rows that the store makes decisions on."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, ClassVar, Self

from sqlalchemy import ColumnElement, FromClause, Select, select

from actorjobs._store.schema.columns import Values


class TypedRow:
    """A row whose fields are the select list of its query.

    Subclasses are frozen dataclasses, and name the states of the row with properties. A
    misspelled attribute fails the type check, and a field without a column fails `select`.

    Example:
        ```python
        @dataclass(frozen=True)
        class Deadline(TypedRow):
            id: str
            expires_at: datetime | None


        _DEADLINES = Deadline.select(runs).where(among(runs.c.id))
        rows = Deadline.read_all(connection.execute(_DEADLINES, {"ids": ids}).mappings())
        ```
    """

    __match_args__: ClassVar[tuple[str, ...]]  # Set by `dataclass`.

    @classmethod
    def select(cls, table: FromClause, **expressions: ColumnElement[Any]) -> Select[Any]:
        """Select each field from the table's column of that name, or from its entry in `expressions`."""
        columns: list[ColumnElement[Any]] = []
        for name in cls.field_names():
            if name in expressions:
                columns.append(expressions[name].label(name))
            else:
                columns.append(table.c[name])
        return select(*columns)

    @classmethod
    def field_names(cls) -> tuple[str, ...]:
        """Return the names of the fields, in order."""
        return cls.__match_args__

    @classmethod
    def read(cls, values: Values) -> Self:
        """Build a row from values by column name, ignoring any other columns."""
        return cls(*[values[name] for name in cls.field_names()])

    @classmethod
    def read_all(cls, rows: Iterable[Values]) -> list[Self]:
        """Apply `read` to each row of a result."""
        return [cls.read(values) for values in rows]
