"""The first tables."""

# Alembic logs the text above. The tables are those of `tables.py`. With the first release they are written out here:
# after that a migration never changes.
from actorjobs._store.schema.ddl import add_identity, create_index, create_table, tune_tables
from actorjobs._store.schema.tables import metadata

revision = "0001"
down_revision = None
branch_labels = None
depends_on = None


def upgrade() -> None:
    for table in metadata.sorted_tables:
        create_table(table)
        for index in sorted(table.indexes, key=lambda index: str(index.name)):
            create_index(index)
    add_identity()
    tune_tables()
