"""Create the tables of tests from a template, so that a process runs the migrations only once."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from functools import cache
from typing import Any
from uuid import uuid4

from sqlalchemy import Connection, create_engine, update
from sqlalchemy.pool import StaticPool

from actorjobs._store.schema.tables import identity
from actorjobs._store.sql.migrate import upgrade


def copy_template(connection: Connection) -> None:
    """Create the tables with a new store ID, unless any of them exists."""
    raw: Any = connection.connection.driver_connection
    if raw.execute("SELECT 1 FROM sqlite_master WHERE name GLOB 'actorjobs_*'").fetchall():
        return
    for statement, parameters in _dump_template():
        raw.execute(statement, parameters)
    connection.execute(update(identity).values(id=str(uuid4())))


@cache
def _dump_template() -> list[tuple[str, tuple[Any, ...]]]:
    """Return the statements and their parameters, without `iterdump`, which pysqlite3 lacks."""
    with closing(sqlite3.connect(":memory:")) as template:
        with create_engine("sqlite://", creator=lambda: template, poolclass=StaticPool).begin() as connection:
            upgrade(connection)
        statements: list[tuple[str, tuple[Any, ...]]] = []
        schema = "SELECT type, name, sql FROM sqlite_master WHERE name NOT GLOB 'sqlite_*' ORDER BY rowid"
        for kind, name, sql in template.execute(schema).fetchall():
            statements.append((sql, ()))
            if kind == "table":
                for row in template.execute(f"SELECT * FROM {name}"):
                    placeholders = ", ".join("?" * len(row))
                    statements.append((f"INSERT INTO {name} VALUES ({placeholders})", row))
        return statements
