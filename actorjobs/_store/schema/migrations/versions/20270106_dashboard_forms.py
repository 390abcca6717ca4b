"""Add the tables for the dashboard's previews and form submissions."""

# Alembic logs the docstring above. A released migration never changes, so this module
# imports nothing from actorjobs. See docs/dev/compatibility.md.
from typing import Any

import sqlalchemy as sa
from alembic.operations import Operations
from sqlalchemy.dialects import mysql, postgresql
from sqlalchemy.types import TypeEngine

revision = "20270106"
down_revision = "20270105"
branch_labels = None
depends_on = None


def upgrade(op: Operations) -> None:
    """Create the tables, except those that an interrupted migration has left on MySQL or MariaDB."""
    dialect = op.get_context().dialect
    options: dict[str, Any] = {}
    if dialect.name in ("mysql", "mariadb"):
        settings = {"engine": "InnoDB", "charset": "utf8mb4", "row_format": "DYNAMIC"}
        options = {f"{dialect.name}_{name}": value for name, value in settings.items()}
    for table, columns in _define_tables(dialect).items():
        op.create_table(table, *columns, if_not_exists=True, **options)


def downgrade(op: Operations) -> None:
    """Drop the tables."""
    for table in _define_tables(op.get_context().dialect):
        op.drop_table(table, if_exists=True)


def _define_tables(dialect: sa.Dialect) -> dict[str, list[sa.Column[Any]]]:
    """Return the columns of each table, by the table's name."""
    name, text, timestamp = _select_types(dialect)
    return {
        "actorjobs_previews": [
            sa.Column("id", name, primary_key=True),
            sa.Column("part", sa.Integer, primary_key=True, autoincrement=False),
            sa.Column("namespace", name, nullable=False),
            sa.Column("run_ids", text, nullable=False),
            sa.Column("ends_at", timestamp, nullable=False),
        ],
        "actorjobs_submissions": [
            sa.Column("digest", name, primary_key=True),
            sa.Column("namespace", name, nullable=False),
            sa.Column("location", text),
            sa.Column("ends_at", timestamp, nullable=False),
        ],
    }


def _select_types(dialect: sa.Dialect) -> tuple[TypeEngine[Any], TypeEngine[Any], TypeEngine[Any]]:
    """Return the types of a name, a long text, and a timestamp."""
    if dialect.name == "sqlite":
        return sa.String(64), sa.Text(), sa.BigInteger()
    if dialect.name == "postgresql":
        return postgresql.VARCHAR(64, collation="C"), sa.Text(), postgresql.TIMESTAMP(timezone=True)
    collation = "utf8mb4_nopad_bin" if getattr(dialect, "is_mariadb", False) else "utf8mb4_0900_bin"
    return (
        mysql.VARCHAR(64, charset="utf8mb4", collation=collation),
        mysql.LONGTEXT(charset="utf8mb4", collation="utf8mb4_bin"),
        mysql.DATETIME(fsp=6),
    )
