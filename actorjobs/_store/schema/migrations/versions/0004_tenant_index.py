"""Add the index that finds the runs of a tenant."""

import sqlalchemy as sa
from alembic.operations import Operations

revision = "0004"
down_revision = "0003"
branch_labels = None
depends_on = None

_TABLE = "actorjobs_runs"
_INDEX = "actorjobs_runs_tenant"


def upgrade(op: Operations) -> None:
    """Add the index, unless an interrupted migration has added it."""
    if op.get_context().as_sql or not sa.inspect(op.get_bind()).has_index(_TABLE, _INDEX):
        where = sa.text("tenant <> ''")
        op.create_index(_INDEX, _TABLE, ["tenant", "id"], sqlite_where=where, postgresql_where=where)


def downgrade(op: Operations) -> None:
    """Drop the index."""
    if op.get_context().as_sql or sa.inspect(op.get_bind()).has_index(_TABLE, _INDEX):
        op.drop_index(_INDEX, _TABLE)
