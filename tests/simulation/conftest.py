from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.simulation.databases import Sqlite


@pytest.fixture(scope="module")
def database() -> Iterator[Sqlite]:
    with closing(Sqlite()) as database:
        yield database
