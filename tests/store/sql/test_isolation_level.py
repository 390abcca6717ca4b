"""The store's statements run at READ COMMITTED, whatever the server's default is."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any

import asyncpg
import pytest
from sqlalchemy import NullPool, text
from sqlalchemy.engine import make_url

from actorjobs._jobs.options.unique import Unique
from actorjobs._store.schema.connections import TextConnection
from actorjobs._store.sql import pooled
from actorjobs._store.sql.database import WriteKind
from actorjobs._store.store import Store
from actorjobs.errors import StoreUnavailable
from tests.store.backends.postgres.test_pgbouncer import pgbouncer, render_url
from tests.store.conformance.features.uniqueness import unique
from tests.store.conformance.support import end, insert_runs, take
from tests.store.databases import Stores, admin_engine, create_database, drop_database

POSTGRES_LEVEL = "SELECT current_setting('transaction_isolation')"


@pytest.fixture
async def serializable_url(postgres_server: str) -> AsyncGenerator[str]:
    url = await create_database(postgres_server)
    connection: Any = await asyncpg.connect(url)
    await connection.execute(
        f"ALTER DATABASE {make_url(url).database} SET default_transaction_isolation = serializable"
    )
    await connection.close()
    yield url
    await drop_database(postgres_server, url)


async def store_levels(store: Store, query: str) -> set[str]:
    """Return the isolation levels of every kind of transaction that the store uses."""
    database = store._database  # pyright: ignore[reportPrivateUsage]

    def level(connection: TextConnection) -> str:
        return str(next(iter(connection.execute(text(query))))[-1])

    return {await database.read(level), *[await database._run_write(level, kind) for kind in WriteKind]}  # pyright: ignore[reportPrivateUsage]


async def application_level(store: Store) -> object:
    async with store.engine.connect() as connection:
        return await connection.scalar(text(POSTGRES_LEVEL))


async def test_direct_connection_keeps_autocommit(serializable_url: str, stores: Stores) -> None:
    store = await stores.open(serializable_url)
    assert await store_levels(store, POSTGRES_LEVEL) == {"read committed"}
    assert store.has_autocommit
    assert await application_level(store) == "serializable"


@pytest.mark.parametrize("prepared", ["on", "off"])
async def test_pgbouncer_shared_sessions_stay_unchanged(
    pgbouncer_command: list[str], serializable_url: str, stores: Stores, tmp_path: Path, prepared: str
) -> None:
    server = make_url(serializable_url)
    with pgbouncer(pgbouncer_command, server, tmp_path, pool_mode="transaction", default_pool_size=1) as url:
        store = await stores.open(render_url(url, prepared_statements=prepared))
        assert await store_levels(store, POSTGRES_LEVEL) == {"read committed"}
        assert await application_level(store) == "serializable"
        await store.close()


async def test_pgbouncer_keeps_autocommit_at_default_isolation_level(
    pgbouncer_command: list[str], postgres_url: str, stores: Stores, tmp_path: Path
) -> None:
    with pgbouncer(pgbouncer_command, make_url(postgres_url), tmp_path, pool_mode="transaction") as url:
        store = await stores.open(render_url(url))
        assert store.has_autocommit
        await store.close()


async def test_innodb_repeatable_read_is_overridden(mariadb_url: str, stores: Stores) -> None:
    query = "SHOW SESSION VARIABLES WHERE variable_name IN ('tx_isolation', 'transaction_isolation')"
    assert await store_levels(await stores.open(mariadb_url), query) == {"READ-COMMITTED"}


async def test_a_serialization_failure_is_not_reported_as_an_outage(
    postgres_url: str, stores: Stores, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pooled, "RETRIES", 2)
    with pytest.raises(StoreUnavailable, match="rolled back a transaction after a serialization failure"):
        await store_levels(await stores.open(postgres_url), "DO $$ BEGIN RAISE serialization_failure; END $$")


async def test_debounce_ignores_a_duplicate_that_ran_after_the_snapshot(postgres_url: str, stores: Stores) -> None:
    store = await stores.create(postgres_url)
    await store.open()
    rule = Unique(while_="queued", on_conflict="replace")
    await insert_runs(store, unique(rule))
    async with admin_engine(postgres_url, isolation_level="REPEATABLE READ", poolclass=NullPool).begin() as tx:
        await tx.execute(text("SELECT count(*) FROM actorjobs_runs"))
        [claim] = await take(store)
        await end(store, claim)
        [result] = await store.dispatches.insert_all([unique(rule)], tx)
    assert not result.existing
