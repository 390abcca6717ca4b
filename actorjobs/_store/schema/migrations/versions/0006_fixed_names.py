"""Drop the column that linked the names of a job, and raise the oldest compatible version."""

import sqlalchemy as sa
from alembic.operations import Operations
from sqlalchemy.dialects import mysql, postgresql

revision = "0006"
down_revision = "0005"
branch_labels = None
depends_on = None

_TABLE = "actorjobs_jobs"
_COLUMN = "original_name"
_IDENTITY = sa.table("actorjobs_identity", sa.column("oldest_compatible", sa.String))


def upgrade(op: Operations) -> None:
    """Drop the column, unless an interrupted migration has dropped it."""
    op.execute(sa.update(_IDENTITY).values(oldest_compatible=revision))
    if op.get_context().as_sql or _has_column(op):
        op.drop_column(_TABLE, _COLUMN)


def downgrade(op: Operations) -> None:
    """Add the column, without its values."""
    context = op.get_context()
    if context.as_sql or not _has_column(op):
        collation = "utf8mb4_nopad_bin" if getattr(context.dialect, "is_mariadb", False) else "utf8mb4_0900_bin"
        name = (
            sa.String(128)
            .with_variant(postgresql.VARCHAR(128, collation="C"), "postgresql")
            .with_variant(mysql.VARCHAR(128, charset="utf8mb4", collation=collation), "mysql", "mariadb")
        )
        op.add_column(_TABLE, sa.Column(_COLUMN, name))
    op.execute(sa.update(_IDENTITY).values(oldest_compatible="0001"))


def _has_column(op: Operations) -> bool:
    return any(column["name"] == _COLUMN for column in sa.inspect(op.get_bind()).get_columns(_TABLE))
