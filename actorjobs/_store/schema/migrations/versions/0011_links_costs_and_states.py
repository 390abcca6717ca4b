"""Mark the earlier links of chains, add costs and the states of schedules, and drop supersession."""

from typing import Any

import sqlalchemy as sa
from alembic.operations import Operations
from sqlalchemy.dialects import mysql, postgresql
from sqlalchemy.types import TypeEngine

revision = "0011"
down_revision = "0010"
branch_labels = None
depends_on = None

_RUNS = "actorjobs_runs"
_SCHEDULES = "actorjobs_schedules"
_IDENTITY = sa.table("actorjobs_identity", sa.column("oldest_compatible", sa.String))

# A dependency is deleted once its dependent is unblocked. After that, only `input_from` names the earlier link.
# MySQL lets an UPDATE read its own table only through a derived table, which UNION materializes.
_MARK_LINKS = """UPDATE actorjobs_runs SET is_intermediate = true WHERE id IN (SELECT id FROM (
  SELECT link.id FROM actorjobs_dependencies d
  JOIN actorjobs_runs link ON link.id = d.depends_on_id
  JOIN actorjobs_runs dependent ON dependent.id = d.dependent_id
  WHERE d.input_fields IS NOT NULL AND dependent.batch = link.batch
  UNION
  SELECT link.id FROM actorjobs_runs dependent
  JOIN actorjobs_runs link ON link.id = dependent.input_from
  WHERE dependent.batch = link.batch) links)"""


def upgrade(op: Operations) -> None:
    """Change the columns, and fill in the new ones."""
    dialect = op.get_context().dialect
    op.execute(sa.update(_IDENTITY).values(oldest_compatible=revision))
    _add_column(op, _RUNS, sa.Column("is_intermediate", sa.Boolean))
    op.execute(_MARK_LINKS)
    _add_column(op, _RUNS, sa.Column("costs", _string(dialect, 120)))
    _drop_column(op, _RUNS, "superseded_attempt")
    _add_column(op, _SCHEDULES, sa.Column("state", _string(dialect, 16), nullable=False, server_default="active"))
    op.execute("UPDATE actorjobs_schedules SET state = 'paused' WHERE due_at IS NULL")


def downgrade(op: Operations) -> None:
    """Restore the columns, without their values."""
    _drop_column(op, _SCHEDULES, "state")
    _add_column(op, _RUNS, sa.Column("superseded_attempt", sa.Integer))
    _drop_column(op, _RUNS, "costs")
    _drop_column(op, _RUNS, "is_intermediate")
    op.execute(sa.update(_IDENTITY).values(oldest_compatible=down_revision))


def _add_column(op: Operations, table: str, column: sa.Column[Any]) -> None:
    if op.get_context().as_sql or not _has_column(op, table, column.name):
        op.add_column(table, column)


def _drop_column(op: Operations, table: str, name: str) -> None:
    if op.get_context().as_sql or _has_column(op, table, name):
        op.drop_column(table, name)


def _has_column(op: Operations, table: str, name: str) -> bool:
    return any(column["name"] == name for column in sa.inspect(op.get_bind()).get_columns(table))


def _string(dialect: sa.Dialect, length: int) -> TypeEngine[str]:
    collation = "utf8mb4_nopad_bin" if getattr(dialect, "is_mariadb", False) else "utf8mb4_0900_bin"
    return (
        sa.String(length)
        .with_variant(postgresql.VARCHAR(length, collation="C"), "postgresql")
        .with_variant(mysql.VARCHAR(length, charset="utf8mb4", collation=collation), "mysql", "mariadb")
    )
