"""Add the column that lets retries continue a trace that an attempt has started."""

from typing import Any

import sqlalchemy as sa
from alembic.operations import Operations
from sqlalchemy.dialects import postgresql
from sqlalchemy.types import UserDefinedType

revision = "0005"
down_revision = "0004"
branch_labels = None
depends_on = None

_TABLE = "actorjobs_runs"
_COLUMN = "root_traceparent"
_SIZE = 26


class _Blob(UserDefinedType[bytes]):
    """A SQLite blob of a fixed size. Without the constraint, SQLite would accept text."""

    cache_ok = True

    def get_col_spec(self, **_options: Any) -> str:
        return f"BLOB CHECK ({_COLUMN} IS NULL OR (typeof({_COLUMN}) = 'blob' AND length({_COLUMN}) = {_SIZE}))"


def upgrade(op: Operations) -> None:
    """Add the column, unless an interrupted migration has added it."""
    if op.get_context().as_sql or not _has_column(op):
        binary = sa.BINARY(_SIZE).with_variant(_Blob(), "sqlite").with_variant(postgresql.BYTEA(), "postgresql")
        op.add_column(_TABLE, sa.Column(_COLUMN, binary))


def downgrade(op: Operations) -> None:
    """Drop the column."""
    if op.get_context().as_sql or _has_column(op):
        op.drop_column(_TABLE, _COLUMN)


def _has_column(op: Operations) -> bool:
    return any(column["name"] == _COLUMN for column in sa.inspect(op.get_bind()).get_columns(_TABLE))
