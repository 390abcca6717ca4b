"""An application's Alembic migrations in a database shared with actorjobs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from sqlalchemy import Column, Integer, MetaData, Table, create_engine

import actorjobs as aj
from actorjobs.integrations.alembic import include_name


@pytest.mark.slow_variants
@pytest.mark.parametrize("filtered", [True, False])
async def test_autogenerate_ignores_actorjobs_tables(tmp_path: Path, *, filtered: bool) -> None:
    async with aj.Runtime(store=f"sqlite:///{tmp_path}/app.db").client():
        pass
    metadata = MetaData()
    Table("orders", metadata, Column("id", Integer, primary_key=True))
    options: dict[str, Any] = {"include_name": include_name} if filtered else {}
    engine = create_engine(f"sqlite:///{tmp_path}/app.db")
    with engine.connect() as connection:
        changes = compare_metadata(MigrationContext.configure(connection, opts=options), metadata)
    engine.dispose()
    names = {change[0] for change in changes}
    assert ("remove_table" in names) is not filtered
    assert "add_table" in names
