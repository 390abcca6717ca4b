"""Add the columns that record a suspect's start and its forgiven losses."""

import sqlalchemy as sa
from alembic.operations import Operations

revision = "0002"
down_revision = "0001"
branch_labels = None
depends_on = None

_TABLE = "actorjobs_runs"
_COLUMNS = ("started_attempt", "forgiven_losses")


def upgrade(op: Operations) -> None:
    """Add the columns, skipping any that an interrupted migration has added."""
    for name in _COLUMNS:
        if op.get_context().as_sql or not _has_column(op, name):
            op.add_column(_TABLE, sa.Column(name, sa.Integer, nullable=False, server_default="0"))


def downgrade(op: Operations) -> None:
    """Drop the columns."""
    for name in _COLUMNS:
        if op.get_context().as_sql or _has_column(op, name):
            op.drop_column(_TABLE, name)


def _has_column(op: Operations, name: str) -> bool:
    return any(column["name"] == name for column in sa.inspect(op.get_bind()).get_columns(_TABLE))
