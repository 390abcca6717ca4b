"""Add the columns and indexes that preserve guarantees through operator actions."""

from typing import Any

import sqlalchemy as sa
from alembic.operations import Operations
from sqlalchemy.dialects import mysql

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
_COLUMNS: dict[str, sa.types.TypeEngine[Any]] = {"order_at": _TIMESTAMP, "order_inserted_at": _TIMESTAMP}
_INDEX = "actorjobs_runs_position"


def upgrade(op: Operations) -> None:
    """Add the columns and the index, skipping any that an interrupted migration has added."""
    is_script = op.get_context().as_sql
    for name, kind in _COLUMNS.items():
        if is_script or not _has_column(op, name):
            op.add_column(_TABLE, sa.Column(name, kind))
    if is_script or not _has_index(op):
        columns = ["namespace", "order_rank", "order_key", "order_at", "order_inserted_at", "insert_seq", "id"]
        where = sa.text("order_key IS NOT NULL AND order_at IS NOT NULL")
        op.create_index(_INDEX, _TABLE, columns, sqlite_where=where, postgresql_where=where)


def downgrade(op: Operations) -> None:
    """Drop the index and the columns."""
    is_script = op.get_context().as_sql
    if is_script or _has_index(op):
        op.drop_index(_INDEX, _TABLE)
    for name in _COLUMNS:
        if is_script or _has_column(op, name):
            op.drop_column(_TABLE, name)


def _has_column(op: Operations, name: str) -> bool:
    return any(column["name"] == name for column in sa.inspect(op.get_bind()).get_columns(_TABLE))


def _has_index(op: Operations) -> bool:
    return sa.inspect(op.get_bind()).has_index(_TABLE, _INDEX)
