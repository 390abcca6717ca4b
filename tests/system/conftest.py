from __future__ import annotations

import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.conftest import DATABASES, address_of
from tests.store.databases import create_database, drop_database
from tests.system.support.postgres import find_programs


@pytest.fixture(params=["sqlite", *DATABASES])
def system_server(request: pytest.FixtureRequest) -> str:
    """The address of each database server in turn, after `sqlite`, which needs none."""
    return "sqlite" if request.param == "sqlite" else address_of(request.param)


@pytest.fixture
def postgres_programs() -> Path:
    """The folder of the programs that make and start a PostgreSQL server."""
    programs = find_programs()
    if programs is None:
        leave_out = pytest.fail if os.environ.get("CI") == "true" else pytest.skip
        leave_out("needs PostgreSQL's own programs: scripts/services up installs them")
    return programs


@pytest.fixture
async def system_store_url(system_server: str, tmp_path: Path) -> AsyncIterator[str]:
    """A store of the test's own, ready to use: a file, or a database that is dropped afterwards."""
    if system_server == "sqlite":
        yield f"sqlite:///{tmp_path}/runs.db"
        return
    url = await create_database(system_server)
    yield url
    await drop_database(system_server, url)
