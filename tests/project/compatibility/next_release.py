"""Build a hypothetical next release: this package with one more migration and one more field."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import actorjobs
from actorjobs._store.schema.tables import HEAD
from actorjobs._store.sql.migrate import MIGRATIONS, REVISIONS

NEXT = str(int(HEAD) + 1)
MIGRATION = f'''"""Add a region to runs."""

import sqlalchemy as sa

revision = "{NEXT}"
down_revision = "{HEAD}"


def upgrade(op):
    op.add_column("actorjobs_runs", sa.Column("region", sa.String(32)))
    op.create_index("actorjobs_runs_region", "actorjobs_runs", ["region"])
    op.create_table("actorjobs_regions", sa.Column("name", sa.String(32), primary_key=True))


def downgrade(op):
    op.drop_table("actorjobs_regions")
    if op.get_context().dialect.name == "sqlite":  # The servers drop an index with its column.
        op.drop_index("actorjobs_runs_region")
    op.drop_column("actorjobs_runs", "region")
'''
DECLARATIONS = 'Column("region", ShortText(32)), Index("actorjobs_runs_region", "region"),'
EDITS = (
    ("_store/schema/tables.py", f'HEAD = "{HEAD}"', f'HEAD = "{NEXT}"'),
    ("_store/schema/tables.py", 'Column("has_stream", Flag),', DECLARATIONS + " {old}"),
    ("_store/sql/migrate.py", '"""Every migration, oldest first."""', f'REVISIONS += ("{NEXT}",)'),
    ("_model/run.py", "    v: int = 1\n", '{old}    region: str | None = "eu"\n'),
)
"""The path, old text, and new text of each edit."""


def build_next_release(directory: Path) -> Path:
    """Write the package into `directory`, which is returned for use in `PYTHONPATH`."""
    package = directory / "actorjobs"
    shutil.copytree(Path(actorjobs.__file__).parent, package)
    (package / "_store/schema/migrations/versions" / f"{NEXT}_region.py").write_text(MIGRATION, encoding="utf-8")
    for name, old, new in EDITS:
        source = (package / name).read_text(encoding="utf-8")
        assert source.count(old) == 1, f"Expected {old!r} once in {name}. Update EDITS."
        (package / name).write_text(source.replace(old, new.format(old=old)), encoding="utf-8")
    return directory


def add_next_migration(directory: Path, patch: pytest.MonkeyPatch) -> None:
    """Make this process require the next release's schema."""
    migrations = shutil.copytree(MIGRATIONS, directory / "migrations")
    (migrations / "versions" / f"{NEXT}_region.py").write_text(MIGRATION, encoding="utf-8")
    patch.setattr("actorjobs._store.sql.migrate.MIGRATIONS", migrations)
    patch.setattr("actorjobs._cli.deploy.db.HEAD", NEXT)
    for module in ("actorjobs._cli.schema_check", "actorjobs._store.sql.migrate"):
        patch.setattr(f"{module}.HEAD", NEXT)
        patch.setattr(f"{module}.REVISIONS", (*REVISIONS, NEXT))
