"""Record the causes of cancellations in columns, instead of only in the text of `reason`."""

from typing import Any

import sqlalchemy as sa
from alembic.operations import Operations
from sqlalchemy.dialects import postgresql
from sqlalchemy.types import UserDefinedType

revision = "0010"
down_revision = "0009"
branch_labels = None
depends_on = None

_TABLE = "actorjobs_runs"
_IDENTITY = sa.table("actorjobs_identity", sa.column("oldest_compatible", sa.String))

# In schema 0009, `cancel_forced_at` marks a blocked run that an operator has canceled.
_FILL_CANCELED_WITH = """UPDATE actorjobs_runs SET canceled_with = (
  SELECT depends_on_id FROM actorjobs_dependencies
  WHERE dependent_id = actorjobs_runs.id AND {id_digits} = replace(substr(actorjobs_runs.reason, 15, 36), '-', ''))
WHERE id IN (SELECT dependent_id FROM actorjobs_dependencies)
  AND cancel_forced_at IS NULL AND substr(reason, 1, 14) = 'it waited for '"""
_MARK_CANCELED_BY_OPERATOR = """UPDATE actorjobs_runs SET cancel_forced_at = finished_at
WHERE id IN (SELECT dependent_id FROM actorjobs_dependencies)
  AND state = 'canceled' AND cancel_forced_at IS NULL AND canceled_with IS NULL"""
_FILL_SUPERSEDED_ATTEMPT = """UPDATE actorjobs_runs SET superseded_attempt = attempt
WHERE state = 'running' AND cancel_requested_at IS NULL
  AND reason = 'superseded by a newer run with the same unique key'"""


class _Blob(UserDefinedType[bytes]):
    """A SQLite blob that holds an ID. Without the constraint, SQLite would accept text."""

    cache_ok = True

    def get_col_spec(self, **_options: Any) -> str:
        return "BLOB CHECK (canceled_with IS NULL OR (typeof(canceled_with) = 'blob' AND length(canceled_with) = 16))"


def upgrade(op: Operations) -> None:
    """Add and fill the columns. Earlier releases would leave them empty, so they must not start."""
    op.execute(sa.update(_IDENTITY).values(oldest_compatible=revision))
    for column in _define_columns():
        if op.get_context().as_sql or not _has_column(op, column.name):
            op.add_column(_TABLE, column)
    if op.get_context().dialect.name == "postgresql":
        id_digits = "replace(CAST(depends_on_id AS text), '-', '')"
    else:
        id_digits = "lower(hex(depends_on_id))"
    op.execute(_FILL_CANCELED_WITH.format(id_digits=id_digits))
    op.execute(_FILL_SUPERSEDED_ATTEMPT)


def downgrade(op: Operations) -> None:
    """Mark the runs that were not canceled with a dependency, and drop the columns."""
    is_script = op.get_context().as_sql
    if is_script or _has_column(op, "canceled_with"):
        op.execute(_MARK_CANCELED_BY_OPERATOR)
    for column in _define_columns():
        if is_script or _has_column(op, column.name):
            op.drop_column(_TABLE, column.name)
    op.execute(sa.update(_IDENTITY).values(oldest_compatible=down_revision))


def _define_columns() -> list[sa.Column[Any]]:
    uuid = sa.BINARY(16).with_variant(_Blob(), "sqlite").with_variant(postgresql.UUID(), "postgresql")
    return [sa.Column("canceled_with", uuid), sa.Column("superseded_attempt", sa.Integer)]


def _has_column(op: Operations, name: str) -> bool:
    return any(column["name"] == name for column in sa.inspect(op.get_bind()).get_columns(_TABLE))
