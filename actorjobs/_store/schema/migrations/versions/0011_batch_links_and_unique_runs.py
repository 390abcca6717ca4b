"""Mark the earlier links of a batch's chains, and stop superseding started unique runs."""

from typing import Any

import sqlalchemy as sa
from alembic.operations import Operations
from sqlalchemy.dialects import mysql, postgresql

revision = "0011"
down_revision = "0010"
branch_labels = None
depends_on = None

_TABLE = "actorjobs_runs"
_SCHEDULES = "actorjobs_schedules"
_IDENTITY = sa.table("actorjobs_identity", sa.column("oldest_compatible", sa.String))

# A dependency is deleted once its dependent is unblocked, so earlier links cannot be found.
# MySQL lets an UPDATE read its own table only through a derived table, which DISTINCT materializes.
_MARK_LINKS = """UPDATE actorjobs_runs SET is_intermediate = true WHERE id IN (SELECT id FROM (
  SELECT DISTINCT link.id FROM actorjobs_dependencies d
  JOIN actorjobs_runs link ON link.id = d.depends_on_id
  JOIN actorjobs_runs dependent ON dependent.id = d.dependent_id
  WHERE d.input_fields IS NOT NULL AND dependent.batch = link.batch) links)"""


def upgrade(op: Operations) -> None:
    """Change the columns, and mark the links whose result a blocked run of their batch takes as input."""
    op.execute(sa.update(_IDENTITY).values(oldest_compatible=revision))
    _add_column(op, sa.Column("is_intermediate", sa.Boolean))
    op.execute(_MARK_LINKS)
    _drop_column(op, "superseded_attempt")
    _add_schedule_state(op)


def downgrade(op: Operations) -> None:
    """Restore the columns, without their values."""
    _drop_column(op, "state", _SCHEDULES)
    _add_column(op, sa.Column("superseded_attempt", sa.Integer))
    _drop_column(op, "is_intermediate")
    op.execute(sa.update(_IDENTITY).values(oldest_compatible=down_revision))


def _add_schedule_state(op: Operations) -> None:
    """Add the state of schedules. Until now, a NULL `due_at` meant paused."""
    collation = "utf8mb4_nopad_bin" if getattr(op.get_context().dialect, "is_mariadb", False) else "utf8mb4_0900_bin"
    text = (
        sa.String(16)
        .with_variant(postgresql.VARCHAR(16, collation="C"), "postgresql")
        .with_variant(mysql.VARCHAR(16, charset="utf8mb4", collation=collation), "mysql", "mariadb")
    )
    _add_column(op, sa.Column("state", text, nullable=False, server_default="active"), _SCHEDULES)
    op.execute("UPDATE actorjobs_schedules SET state = 'paused' WHERE due_at IS NULL")


def _add_column(op: Operations, column: sa.Column[Any], table: str = _TABLE) -> None:
    if op.get_context().as_sql or not _has_column(op, column.name, table):
        op.add_column(table, column)


def _drop_column(op: Operations, name: str, table: str = _TABLE) -> None:
    if op.get_context().as_sql or _has_column(op, name, table):
        op.drop_column(table, name)


def _has_column(op: Operations, name: str, table: str) -> bool:
    return any(column["name"] == name for column in sa.inspect(op.get_bind()).get_columns(table))
