"""The schema check compares the actual tables, not only their version."""

from __future__ import annotations

from collections.abc import AsyncGenerator

import pytest
from sqlalchemy import text

import actorjobs as aj
from actorjobs._store.store import Store
from tests.store.conformance.support import envelope, insert_runs
from tests.store.databases import Stores, create_database, drop_database


@pytest.fixture
async def scratch_url(every_server: str | None, sqlite_url: str) -> AsyncGenerator[str]:
    """Return the URL of a database whose tables the test may alter."""
    url = sqlite_url if every_server is None else await create_database(every_server)
    yield url
    if every_server is not None:
        await drop_database(every_server, url)


async def execute(store: Store, *statements: str) -> None:
    async with store.engine.begin() as connection:
        for statement in statements:
            await connection.execute(text(statement))


async def test_only_incompatible_changes_are_rejected(scratch_url: str, stores: Stores) -> None:
    store = await stores.open(scratch_url)
    await execute(
        store,
        "CREATE TABLE actorjobs_future (id INTEGER NOT NULL)",
        "ALTER TABLE actorjobs_runs ADD COLUMN optional INTEGER",
        "ALTER TABLE actorjobs_runs ADD COLUMN defaulted INTEGER NOT NULL DEFAULT 0",
        "ALTER TABLE actorjobs_queues DROP COLUMN concurrency",
        "ALTER TABLE actorjobs_queues ADD COLUMN concurrency BIGINT",
    )
    await insert_runs(await stores.open(scratch_url), envelope())

    await execute(
        store,
        "ALTER TABLE actorjobs_attempts DROP COLUMN trace_id",
        "DROP TABLE actorjobs_sessions",
        "DROP TABLE actorjobs_limit_settings",
        "CREATE TABLE actorjobs_limit_settings (namespace VARCHAR(64), name VARCHAR(128), rule INTEGER,"
        " reason VARCHAR(9) NOT NULL, legacy INTEGER NOT NULL)",
    )
    for check in (store.check_schema, store.migrate, aj.Runtime(store=scratch_url).open):
        with pytest.raises(aj.errors.SchemaOutdated) as raised:
            await check()
        raised.match("column actorjobs_attempts.trace_id is missing")
        raised.match("table actorjobs_sessions is missing")
        raised.match("column actorjobs_limit_settings.rule should be .*text.* but is int")
        raised.match(r"column actorjobs_limit_settings.reason should be (nullable|.*text.* but is .*\(9\))")
        raised.match("column actorjobs_limit_settings.legacy is unknown and requires a value")


async def test_a_missing_unique_index_is_rejected(scratch_url: str, stores: Stores) -> None:
    store = await stores.open(scratch_url)
    table = " ON actorjobs_runs" if scratch_url.startswith("mysql") else ""
    await execute(store, f"DROP INDEX actorjobs_runs_key{table}")
    with pytest.raises(aj.errors.SchemaOutdated, match="unique index actorjobs_runs_key is missing"):
        await store.check_schema()


async def test_a_schema_error_is_not_reported_as_an_outage(scratch_url: str, stores: Stores) -> None:
    store = await stores.open(scratch_url)
    for change in ("ALTER TABLE actorjobs_runs DROP COLUMN tags", "DROP TABLE actorjobs_runs"):
        await execute(store, change)
        with pytest.raises(aj.StoreUnavailable, match=r"does not have the schema .* `actorjobs db check`"):
            await store.runs.get(envelope().id)
