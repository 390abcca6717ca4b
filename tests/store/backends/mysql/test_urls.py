"""The options that other tools put in MySQL URLs."""

from __future__ import annotations

import pytest
from sqlalchemy import text

from actorjobs._store.backends.registry import open_database
from actorjobs._support.clock import SystemClock


@pytest.mark.quick_everywhere
@pytest.mark.parametrize("charset", ["utf8mb4", "utf8", "latin1"])
async def test_any_charset_keeps_all_characters(mariadb_url: str, charset: str) -> None:
    database = await open_database(f"{mariadb_url}?charset={charset}", SystemClock())
    try:
        query = text("SELECT :value, CHAR_LENGTH(:value)").bindparams(value="é🙂")
        assert await database.read(lambda connection: tuple(connection.execute(query).one())) == ("é🙂", 2)
    finally:
        await database.close()
