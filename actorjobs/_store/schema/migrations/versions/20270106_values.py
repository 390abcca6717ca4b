"""Add the details of results and messages."""

import sqlalchemy as sa
from alembic.operations import Operations
from sqlalchemy.dialects import mysql

revision = "20270106"
down_revision = "20270102"
branch_labels = None
depends_on = None

_COLUMNS = {
    "actorjobs_runs": "result_details",
    "actorjobs_steps": "result_details",
    "actorjobs_messages": "value_details",
}


def upgrade(op: Operations) -> None:
    """Add the columns, skipping those that an interrupted migration has added."""
    context = op.get_context()
    is_mysql = context.dialect.name in ("mysql", "mariadb")
    text = mysql.LONGTEXT(charset="utf8mb4", collation="utf8mb4_bin") if is_mysql else sa.Text()
    for table, name in _COLUMNS.items():
        existing = [] if context.as_sql else sa.inspect(op.get_bind()).get_columns(table)
        if all(column["name"] != name for column in existing):
            op.add_column(table, sa.Column(name, text))


def downgrade(op: Operations) -> None:
    """Drop the columns."""
    for table, name in _COLUMNS.items():
        op.drop_column(table, name)
