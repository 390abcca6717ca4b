"""Create the initial tables."""

# Alembic logs the docstring above. The table definitions come from `tables.py` until
# the first release. They must then be copied here, because a released migration never
# changes.
from alembic.operations import Operations

from actorjobs._store.schema.ddl import add_identity, create_index, create_table, tune_tables
from actorjobs._store.schema.tables import metadata

revision = "0001"
down_revision = None
branch_labels = None
depends_on = None


def upgrade(op: Operations) -> None:
    """Create the tables and their indexes."""
    for table in metadata.sorted_tables:
        create_table(op, table)
        for index in sorted(table.indexes, key=lambda index: str(index.name)):
            create_index(op, index)
    add_identity(op)
    tune_tables(op)
