"""Column types of SQLite."""

from __future__ import annotations

from types import MappingProxyType
from typing import Any

from sqlalchemy import Integer
from sqlalchemy.types import TypeEngine

from actorjobs._store.schema.columns import SchemaAdapter


class SqliteSchema(SchemaAdapter):
    columns_query = """
        SELECT t.name, c.name, c.type, NOT c."notnull", c.dflt_value IS NOT NULL OR (c.pk AND c.type = 'INTEGER')
        FROM (SELECT name FROM sqlite_master WHERE type = 'table' AND name GLOB 'actorjobs_*') t,
          pragma_table_info(t.name) c"""
    indexes_query = "SELECT name FROM sqlite_master WHERE type = 'index' AND sql LIKE 'CREATE UNIQUE INDEX %'"
    # SQLite ignores declared sizes.
    type_families = MappingProxyType(
        {
            **dict.fromkeys(("boolean", "smallint", "int", "integer", "bigint"), ("integer", 0)),
            **dict.fromkeys(("varchar", "text"), ("text", 0)),
            **dict.fromkeys(("double", "float", "real"), ("real", 0)),
        }
    )

    def serial_type(self) -> TypeEngine[Any]:
        # SQLite generates values only for an INTEGER PRIMARY KEY, which has 64 bits.
        return Integer()
