"""The options that other tools put in PostgreSQL URLs."""

from __future__ import annotations

from urllib.parse import urlencode

import pytest
from sqlalchemy import make_url, text

import actorjobs as aj
from actorjobs._store.backends.registry import open_database, parse_url, redact_store_url
from actorjobs._support.clock import SystemClock
from actorjobs._support.url_source import UrlSource
from tests.features.credentials.accounts import Account

SECRET = "secret-canary"


@pytest.mark.parametrize("authority", ["db:5432", "other:other@db:5432", "db:5432,standby"])
def test_login_in_the_query_takes_precedence_and_is_masked(authority: str) -> None:
    url = f"postgresql://{authority}/shop?user=ann@shop&password=a%26@{SECRET}&pool_size=2"
    parsed = parse_url(url)
    assert (parsed.username, parsed.password, parsed.database) == ("ann@shop", f"a&@{SECRET}", "shop")
    assert parsed.query["pool_size"] == "2"
    runtime = aj.Runtime(store=url)
    assert SECRET not in f"{redact_store_url(url)} {parsed!r} {runtime!r} {runtime.settings!r} {runtime.settings}"


def test_password_may_look_like_an_option() -> None:
    assert parse_url("postgresql://ann:a&user=b@db/shop").password == "a&user=b"


async def test_login_in_the_query_is_used_and_renewed(postgres_url: str) -> None:
    server = make_url(postgres_url)

    def build_url(user: str | None, password: str | None) -> str:
        login = urlencode({"user": user, "password": password})
        return f"postgresql://{server.host}:{server.port}/{server.database}?{login}"

    async with Account(postgres_url) as account:
        source = UrlSource("store", lambda: build_url(account.name, account.password), "the function")
        for url in (build_url(account.name, account.password), source.set_loaded(build_url("old", "old"))):
            database = await open_database(url, SystemClock())
            try:
                user = await database.read(lambda connection: connection.scalar(text("SELECT current_user")))
            finally:
                await database.close()
            assert user == account.name


@pytest.mark.parametrize("size", [0, 200])
async def test_prepared_statement_cache_size(postgres_url: str, size: int) -> None:
    database = await open_database(f"{postgres_url}?prepared_statement_cache_size={size}", SystemClock())
    try:
        async with database.engine.connect() as connection:
            for number in range(200):
                await connection.execute(text(f"SELECT {number}"))
            count = text(r"SELECT count(*) FROM pg_prepared_statements WHERE statement ~ '^SELECT \d+$'")
            assert await connection.scalar(count) == pytest.approx(size, rel=0.01)
    finally:
        await database.close()
