"""Mark the links of a batch's chains whose results are not results of the batch."""

import sqlalchemy as sa
from alembic.operations import Operations

revision = "0011"
down_revision = "0010"
branch_labels = None
depends_on = None

_TABLE = "actorjobs_runs"
_COLUMN = "is_intermediate"

# A dependency is deleted once its dependent is unblocked, so earlier links cannot be found.
# MySQL lets an UPDATE read its own table only through a derived table, which DISTINCT materializes.
_MARK_LINKS = """UPDATE actorjobs_runs SET is_intermediate = true WHERE id IN (SELECT id FROM (
  SELECT DISTINCT link.id FROM actorjobs_dependencies d
  JOIN actorjobs_runs link ON link.id = d.depends_on_id
  JOIN actorjobs_runs dependent ON dependent.id = d.dependent_id
  WHERE d.input_fields IS NOT NULL AND dependent.batch = link.batch) links)"""


def upgrade(op: Operations) -> None:
    """Add the column, and mark the links whose result a blocked run of their batch takes as input."""
    if op.get_context().as_sql or not _has_column(op):
        op.add_column(_TABLE, sa.Column(_COLUMN, sa.Boolean))
    op.execute(_MARK_LINKS)


def downgrade(op: Operations) -> None:
    """Drop the column."""
    if op.get_context().as_sql or _has_column(op):
        op.drop_column(_TABLE, _COLUMN)


def _has_column(op: Operations) -> bool:
    return any(column["name"] == _COLUMN for column in sa.inspect(op.get_bind()).get_columns(_TABLE))
