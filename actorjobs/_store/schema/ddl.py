"""The steps of migrations. A step that has been done already does nothing.

On MySQL and MariaDB every step commits by itself. So a migration that was interrupted can be run again.

What is special to a dialect is added to tables and indexes here: SQLAlchemy would import all dialects for it, and a
worker needs only one.
"""

from __future__ import annotations

from collections.abc import Callable
from uuid import uuid4

import sqlalchemy as sa
from alembic import op
from sqlalchemy.schema import CreateIndex, CreateTable

from actorjobs._store.schema.columns import ADAPTERS
from actorjobs._store.schema.tables import OLDEST_COMPATIBLE, identity


def create_table(table: sa.Table) -> None:
    dialect = op.get_context().dialect.name
    table.dialect_kwargs.update({f"{dialect}_{key}": value for key, value in ADAPTERS[dialect].table_options})
    if not _exists(lambda found: found.has_table(table.name)):
        op.execute(CreateTable(table))


def create_index(index: sa.Index) -> None:
    """Create the index with its condition, or else with its fallback columns."""
    assert index.table is not None
    table, name = index.table, index.name
    if _exists(lambda found: name in {known["name"] for known in found.get_indexes(table.name)}):
        return
    dialect = op.get_context().dialect.name
    if "where" in index.info and not ADAPTERS[dialect].has_partial_indexes:
        op.create_index(name, table.name, [*index.info["fallback"]], unique=index.unique)
        return
    if "where" in index.info:
        index.dialect_kwargs[f"{dialect}_where"] = sa.text(index.info["where"])
    op.execute(CreateIndex(index))


def tune_tables() -> None:
    for statement in ADAPTERS[op.get_context().dialect.name].tuning:
        op.execute(statement)


def add_identity() -> None:
    """Give the database its own id, if it has none, and note which releases the schema serves."""
    if op.get_context().as_sql or op.get_bind().execute(sa.select(identity.c.id)).first() is None:
        op.execute(sa.insert(identity).values(id=str(uuid4())))
    op.execute(sa.update(identity).values(oldest_compatible=OLDEST_COMPATIBLE))


def _exists(look: Callable[[sa.Inspector], bool]) -> bool:
    """Whether `look` finds it in the database. Always False when the steps are only written as SQL."""
    return not op.get_context().as_sql and look(sa.inspect(op.get_bind()))
