"""Idempotent migration operations.

On MySQL and MariaDB, each DDL statement commits implicitly. The operations skip work
that is already done, so that an interrupted migration can be run again.

Dialect-specific options are added to tables and indexes here. Declaring them with the
tables would make SQLAlchemy import every dialect, although a worker needs only one.
"""

from __future__ import annotations

from collections.abc import Callable
from uuid import uuid4

import sqlalchemy as sa
from alembic.operations import Operations
from sqlalchemy.schema import CreateIndex, CreateTable

from actorjobs._store.schema.columns import ADAPTERS
from actorjobs._store.schema.tables import OLDEST_COMPATIBLE, identity


def create_table(op: Operations, table: sa.Table) -> None:
    dialect = op.get_context().dialect.name
    table.dialect_kwargs.update({f"{dialect}_{key}": value for key, value in ADAPTERS[dialect].table_options})
    if not _exists(op, lambda inspector: inspector.has_table(table.name)):
        op.execute(CreateTable(table))


def create_index(op: Operations, index: sa.Index) -> None:
    """Create an index, on its fallback columns if partial indexes are unsupported."""
    assert index.table is not None
    table = index.table
    name = index.name
    if _exists(op, lambda inspector: name in {existing["name"] for existing in inspector.get_indexes(table.name)}):
        return
    dialect = op.get_context().dialect.name
    if "where" in index.info and not ADAPTERS[dialect].has_partial_indexes:
        op.create_index(name, table.name, list(index.info["fallback"]), unique=index.unique)
        return
    if "where" in index.info:
        index.dialect_kwargs[f"{dialect}_where"] = sa.text(index.info["where"])
    op.execute(CreateIndex(index))


def tune_tables(op: Operations) -> None:
    for statement in ADAPTERS[op.get_context().dialect.name].tuning:
        op.execute(statement)


def add_identity(op: Operations) -> None:
    """Give the database an ID if it has none, and record `OLDEST_COMPATIBLE`."""
    if op.get_context().as_sql or op.get_bind().execute(sa.select(identity.c.id)).first() is None:
        op.execute(sa.insert(identity).values(id=str(uuid4())))
    op.execute(sa.update(identity).values(oldest_compatible=OLDEST_COMPATIBLE))


def _exists(op: Operations, check: Callable[[sa.Inspector], bool]) -> bool:
    """Run `check` on the database, or return `False` when generating a SQL script."""
    return not op.get_context().as_sql and check(sa.inspect(op.get_bind()))
