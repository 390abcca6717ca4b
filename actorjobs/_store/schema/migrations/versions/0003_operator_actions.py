"""Add the columns and indexes that preserve guarantees through operator actions and deploys."""

from typing import Any

import sqlalchemy as sa
from alembic.operations import Operations
from sqlalchemy.dialects import mysql, postgresql
from sqlalchemy.types import TypeEngine

revision = "0003"
down_revision = "0002"
branch_labels = None
depends_on = None

_TABLE = "actorjobs_runs"
_TIMESTAMP = (
    sa.TIMESTAMP(timezone=True)
    .with_variant(sa.BigInteger(), "sqlite")
    .with_variant(mysql.DATETIME(fsp=6), "mysql", "mariadb")
)
_INDEX = "actorjobs_runs_position"


def upgrade(op: Operations) -> None:
    """Add the columns and the index, skipping any that an interrupted migration has added."""
    is_script = op.get_context().as_sql
    for table, column in _define_columns(op.get_context().dialect):
        if is_script or not _has_column(op, table, column.name):
            op.add_column(table, column)
    if is_script or not _has_index(op):
        columns = ["namespace", "order_rank", "order_key", "order_at", "order_inserted_at", "insert_seq", "id"]
        where = sa.text("order_key IS NOT NULL AND order_at IS NOT NULL")
        op.create_index(_INDEX, _TABLE, columns, sqlite_where=where, postgresql_where=where)


def downgrade(op: Operations) -> None:
    """Drop the index and the columns."""
    is_script = op.get_context().as_sql
    if is_script or _has_index(op):
        op.drop_index(_INDEX, _TABLE)
    for table, column in _define_columns(op.get_context().dialect):
        if is_script or _has_column(op, table, column.name):
            op.drop_column(table, column.name)


def _define_columns(dialect: sa.Dialect) -> list[tuple[str, sa.Column[Any]]]:
    text = sa.Text().with_variant(mysql.LONGTEXT(charset="utf8mb4", collation="utf8mb4_bin"), "mysql", "mariadb")
    return [
        (_TABLE, sa.Column("order_at", _TIMESTAMP)),
        (_TABLE, sa.Column("order_inserted_at", _TIMESTAMP)),
        (_TABLE, sa.Column("result_version", sa.Integer)),
        (_TABLE, sa.Column("first_payload", text)),
        (_TABLE, sa.Column("first_version", sa.Integer)),
        (_TABLE, sa.Column("former_relations", text)),
        ("actorjobs_dependencies", sa.Column("source_version", sa.Integer)),
        ("actorjobs_jobs", sa.Column("original_name", _string(dialect, 128))),
        ("actorjobs_jobs", sa.Column("history", text)),
        ("actorjobs_steps", sa.Column("role", _string(dialect, 16))),
    ]


def _string(dialect: sa.Dialect, length: int) -> TypeEngine[str]:
    collation = "utf8mb4_nopad_bin" if getattr(dialect, "is_mariadb", False) else "utf8mb4_0900_bin"
    return (
        sa.String(length)
        .with_variant(postgresql.VARCHAR(length, collation="C"), "postgresql")
        .with_variant(mysql.VARCHAR(length, charset="utf8mb4", collation=collation), "mysql", "mariadb")
    )


def _has_column(op: Operations, table: str, name: str) -> bool:
    return any(column["name"] == name for column in sa.inspect(op.get_bind()).get_columns(table))


def _has_index(op: Operations) -> bool:
    return sa.inspect(op.get_bind()).has_index(_TABLE, _INDEX)
