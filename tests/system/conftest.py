from __future__ import annotations

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.conftest import DATABASES, require_server_url
from tests.store.databases import create_database, drop_database
from tests.system.support.postgres import find_programs


@pytest.fixture(params=["sqlite", *DATABASES])
def system_server(request: pytest.FixtureRequest) -> str:
    """Return `sqlite`, which needs no server, and then the URL of each database server."""
    return "sqlite" if request.param == "sqlite" else require_server_url(request.param)


@pytest.fixture(scope="session")
def postgres_programs() -> Path:
    """Return the directory of the PostgreSQL server executables."""
    bin_directory = find_programs()
    if bin_directory is None:
        skip_or_fail = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        skip_or_fail("Requires the PostgreSQL server executables. Run `scripts/services up` to install them.")
    return bin_directory


@pytest.fixture
async def system_store_url(system_server: str, tmp_path: Path) -> AsyncIterator[str]:
    """Yield the URL of a new SQLite file or of a temporary, migrated database."""
    if system_server == "sqlite":
        yield f"sqlite:///{tmp_path}/runs.db"
        return
    url = await create_database(system_server)
    yield url
    await drop_database(system_server, url)
