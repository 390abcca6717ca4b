"""The first tables."""

# Alembic logs the text above. The tables are those of `schema.py`. With the first release they are written out here:
# after that a migration never changes.
from alembic import op

from actorjobs._store.schema.ddl import add_identity, create_index, create_table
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
    if op.get_context().dialect.name == "postgresql":
        # A run is updated twice in its life. Both updates change its state, which indexes are conditional on, so that
        # neither can spare the indexes; with room on its page the new row is at least not on another one.
        op.execute("ALTER TABLE actorjobs_runs SET (fillfactor = 70)")
        # By default a vacuum waits until a fifth of the rows are dead: too many where millions are kept.
        for name in ("actorjobs_runs", "actorjobs_attempts"):
            op.execute(f"ALTER TABLE {name} SET (autovacuum_vacuum_scale_factor = 0.05)")
