"""Record which namespaces are encrypted."""

import sqlalchemy as sa
from alembic.operations import Operations
from sqlalchemy.dialects import mysql, postgresql
from sqlalchemy.schema import CreateTable
from sqlalchemy.types import TypeEngine

revision = "20270106"
down_revision = "20270102"
branch_labels = None
depends_on = None


def upgrade(op: Operations) -> None:
    """Create the table, unless an interrupted migration has already done so."""
    context = op.get_context()
    dialect = context.dialect
    options: dict[str, str] = {}
    if dialect.name in ("mysql", "mariadb"):
        settings = {"engine": "InnoDB", "charset": "utf8mb4", "row_format": "DYNAMIC"}
        options = {f"{dialect.name}_{name}": value for name, value in settings.items()}
    table = sa.Table(
        "actorjobs_encryption",
        sa.MetaData(),
        sa.Column("namespace", _string(dialect, 64), primary_key=True),
        sa.Column("id", _string(dialect, 36), primary_key=True),
        **options,
    )
    if context.as_sql or not sa.inspect(op.get_bind()).has_table(table.name):
        op.execute(CreateTable(table))


def downgrade(op: Operations) -> None:
    """Drop the table."""
    op.execute("DROP TABLE IF EXISTS actorjobs_encryption")


def _string(dialect: sa.Dialect, length: int) -> TypeEngine[str]:
    if dialect.name == "sqlite":
        return sa.String(length)
    if dialect.name == "postgresql":
        return postgresql.VARCHAR(length, collation="C")
    collation = "utf8mb4_nopad_bin" if getattr(dialect, "is_mariadb", False) else "utf8mb4_0900_bin"
    return mysql.VARCHAR(length, charset="utf8mb4", collation=collation)
