"""Run the migrations, and compare the schema that they produce with the schema that `tables.py` declares."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import sqlalchemy as sa
from sqlalchemy.schema import CreateIndex, CreateTable

from actorjobs._store.schema.tables import DUE_COLUMNS, ORDER_COLUMNS, VERSION_TABLE
from tests.store.databases import admin_engine, create_database, drop_database

MYSQL_COLUMNS = {
    "actorjobs_runs_due": ("namespace", "queue", "state", "partition_key", "priority", *DUE_COLUMNS),
    "actorjobs_runs_owned": ("claimed_by", "state"),
    "actorjobs_runs_poison": ("namespace", "queue", "lost_attempts"),
    "actorjobs_runs_expiring": ("namespace", "state", "expires_at"),
    "actorjobs_runs_order": ("namespace", "order_key", "finished_at", *ORDER_COLUMNS),
    "actorjobs_runs_ended": ("namespace", "batch", "retention", "state", "finished_at"),
}
"""The partial indexes that have more columns on MySQL, which has no partial indexes."""


async def build_schema(server: str, create: Callable[[sa.Connection], object]) -> set[str]:
    """Call `create` on an empty, temporary database, and describe the result."""

    def build(connection: sa.Connection) -> set[str]:
        create(connection)
        return set(describe_schema(connection))

    if server == "sqlite":
        with sa.create_engine("sqlite://", poolclass=sa.NullPool).begin() as local:
            return build(local)
    url = await create_database(server, is_migrated=False)
    try:
        async with admin_engine(url, poolclass=sa.NullPool).begin() as connection:
            return await connection.run_sync(build)
    finally:
        await drop_database(server, url)


def create_declared(metadata: sa.MetaData, connection: sa.Connection) -> None:
    """Create the tables directly from their declarations."""
    dialect = connection.dialect.name
    for table in metadata.sorted_tables:
        connection.execute(CreateTable(table))
        copy = table.to_metadata(sa.MetaData())  # A new index attaches itself to its table.
        for index in table.indexes:
            options: dict[str, Any] = {}
            columns = [_copy_column(expression, copy) for expression in index.expressions]
            if "where" in index.info and dialect in ("mysql", "mariadb"):
                columns = [copy.c[name] for name in MYSQL_COLUMNS.get(str(index.name), index.columns.keys())]
            elif "where" in index.info:
                options[f"{dialect}_where"] = sa.text(index.info["where"])
            connection.execute(CreateIndex(sa.Index(index.name, *columns, unique=index.unique, **options)))


def _copy_column(expression: Any, table: sa.Table) -> Any:
    if isinstance(expression, sa.Column):
        return table.c[expression.name]
    return expression.modifier(table.c[expression.element.name])


def describe_schema(connection: sa.Connection) -> Iterator[str]:
    """Yield a line per column, key, constraint, and index in the database's catalog.

    The order of columns is omitted, because a migration can only append them.
    """
    inspector = sa.inspect(connection)
    for table in set(inspector.get_table_names()) - {VERSION_TABLE}:
        yield f"{table}: primary key {inspector.get_pk_constraint(table)['constrained_columns']}"
        for column in inspector.get_columns(table):
            options = {name: column.get(name) for name in ("nullable", "default", "autoincrement")}
            yield f"{table}.{column['name']}: {column['type'].compile(connection.dialect)} {options}"
        for check in inspector.get_check_constraints(table):
            yield f"{table}: check {check['sqltext']}"
        for constraint in inspector.get_unique_constraints(table):
            yield f"{constraint['name']}: unique on {table} {constraint['column_names']}"
        for index in inspector.get_indexes(table):
            where = index.get("dialect_options", {}).get(f"{connection.dialect.name}_where", "")
            options = {name: index.get(name) for name in ("column_names", "column_sorting", "unique")}
            yield f"{index['name']}: on {table} {options} {where}"
