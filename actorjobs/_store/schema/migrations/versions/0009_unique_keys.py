"""Free the unique keys of runs that are being canceled, and drop the column that undid supersession."""

import sqlalchemy as sa
from alembic.operations import Operations
from sqlalchemy.dialects import mysql

revision = "0009"
down_revision = "0008"
branch_labels = None
depends_on = None

_TABLE = "actorjobs_runs"
_COLUMN = "former_relations"
_IDENTITY = sa.table("actorjobs_identity", sa.column("oldest_compatible", sa.String))
_FREE_KEYS = """UPDATE actorjobs_runs SET unique_digest = NULL
WHERE cancel_requested_at IS NOT NULL AND finished_at IS NULL AND substr(unique_digest, 41, 1) IN ('w', 'p')"""


def upgrade(op: Operations) -> None:
    """Free the keys, and drop the column unless an interrupted migration has dropped it."""
    op.execute(sa.update(_IDENTITY).values(oldest_compatible=revision))
    op.execute(_FREE_KEYS)
    if op.get_context().as_sql or _has_column(op):
        op.drop_column(_TABLE, _COLUMN)


def downgrade(op: Operations) -> None:
    """Add the column, without its values."""
    if op.get_context().as_sql or not _has_column(op):
        text = sa.Text().with_variant(mysql.LONGTEXT(charset="utf8mb4", collation="utf8mb4_bin"), "mysql", "mariadb")
        op.add_column(_TABLE, sa.Column(_COLUMN, text))
    op.execute(sa.update(_IDENTITY).values(oldest_compatible=down_revision))


def _has_column(op: Operations) -> bool:
    return any(column["name"] == _COLUMN for column in sa.inspect(op.get_bind()).get_columns(_TABLE))
