"""Add the columns for the timeout of the latest attempt, and for `expires_in`.

Existing runs keep their timeout as an override, because its origin was not recorded.
"""

import sqlalchemy as sa
from alembic.operations import Operations

revision = "0007"
down_revision = "0006"
branch_labels = None
depends_on = None

_TABLE = "actorjobs_runs"
_COLUMNS = ("attempt_timeout", "expires_in")


def upgrade(op: Operations) -> None:
    """Add the columns, skipping any that an interrupted migration has added."""
    for name in _COLUMNS:
        if op.get_context().as_sql or not _has_column(op, name):
            op.add_column(_TABLE, sa.Column(name, sa.Double))


def downgrade(op: Operations) -> None:
    """Drop the columns."""
    for name in _COLUMNS:
        if op.get_context().as_sql or _has_column(op, name):
            op.drop_column(_TABLE, name)


def _has_column(op: Operations, name: str) -> bool:
    return any(column["name"] == name for column in sa.inspect(op.get_bind()).get_columns(_TABLE))
