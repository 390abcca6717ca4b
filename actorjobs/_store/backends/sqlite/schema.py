"""Column types of SQLite."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Integer
from sqlalchemy.types import TypeEngine

from actorjobs._store.schema.columns import SchemaAdapter


class SqliteSchema(SchemaAdapter):
    def serial_type(self) -> TypeEngine[Any]:
        return Integer()  # only an INTEGER PRIMARY KEY is generated, and it has 64 bits
