"""Migrations can be reverted, do not interfere with each other, and leave an unsupported schema alone."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator
from functools import partial
from pathlib import Path

import pytest
from alembic import op
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy import create_engine, event, text

import actorjobs as aj
from actorjobs._store.schema.tables import HEAD
from actorjobs._store.sql.migrate import REVISIONS, current_version, upgrade
from actorjobs._store.store import open_store
from actorjobs._support.clock import SystemClock
from tests.project.compatibility.next_release import NEXT, add_next_migration
from tests.project.compatibility.schemas import build_schema, describe_schema
from tests.store.conformance.support import envelope, insert_runs
from tests.store.databases import (
    INCOMPATIBLE_SCHEMA_ERROR,
    Stores,
    create_database,
    create_incompatible_schema,
    drop_database,
    migrated_file,
)
from tests.support.waiting import TIMEOUT_SECONDS


@pytest.fixture
async def empty_urls(every_server: str | None, tmp_path: Path) -> AsyncGenerator[list[str]]:
    if every_server is None:
        yield [f"sqlite:///{tmp_path}/{name}.db" for name in "ab"]
        return
    urls = [await create_database(every_server, is_migrated=False) for _ in range(2)]
    yield urls
    for url in urls:
        await drop_database(every_server, url)


async def migrate(url: str) -> str | None:
    store = await open_store(url, namespace="default", clock=SystemClock())
    try:
        await store.migrate()
        return await store.schema_version()
    finally:
        await store.close()


@pytest.mark.parametrize("is_shared", [False, pytest.param(True, marks=pytest.mark.long)])
async def test_databases_are_migrated_concurrently_on_one_loop(empty_urls: list[str], is_shared: bool) -> None:
    urls = empty_urls[:1] * 2 if is_shared else empty_urls
    assert await asyncio.gather(*map(migrate, urls), return_exceptions=True) == [HEAD, HEAD]


@pytest.mark.long
async def test_runtimes_in_different_threads_create_their_files(tmp_path: Path) -> None:
    async def count_runs(name: str) -> int:
        async with aj.Runtime(jobs=[], store=f"sqlite:///{tmp_path}/{name}.db").client() as runtime:
            return len(await runtime.runs.list())

    assert await asyncio.gather(*(asyncio.to_thread(asyncio.run, count_runs(name)) for name in "abc")) == [0, 0, 0]


@pytest.mark.slow
async def test_migrations_overlap_without_waiting_for_each_other(tmp_path: Path) -> None:
    both_started = threading.Barrier(2)

    def create(name: str) -> str | None:
        engine = create_engine(f"sqlite:///{tmp_path}/{name}.db")

        @event.listens_for(engine, "before_cursor_execute", named=True)
        def meet(statement: str, **_: object) -> None:  # pyright: ignore[reportUnusedFunction]
            if "CREATE TABLE actorjobs_runs" in statement:
                both_started.wait(TIMEOUT_SECONDS)

        try:
            with engine.begin() as connection:
                upgrade(connection)
                return current_version(connection)
        finally:
            engine.dispose()

    assert await asyncio.gather(*(asyncio.to_thread(create, name) for name in "ab")) == [HEAD, HEAD]


def test_migration_does_not_disturb_a_migration_of_the_application(tmp_path: Path) -> None:
    own = MigrationContext.configure(dialect_name="sqlite")
    with Operations.context(own):
        migrated_file(tmp_path / "runs.db")
        assert op.get_context() is own


@pytest.mark.quick_everywhere
async def test_upgrade_can_be_reverted(
    every_server: str | None, empty_urls: list[str], stores: Stores, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = empty_urls[0]
    store = await stores.create(url)
    await store.migrate()
    await insert_runs(await stores.open(url), envelope())
    with monkeypatch.context() as next_release:
        add_next_migration(tmp_path, next_release)
        await store.migrate()
        assert await store.schema_version() == NEXT
        await insert_runs(await stores.open(url), envelope())
        await store.downgrade()
    assert await store.schema_version() == HEAD
    await insert_runs(await stores.open(url), envelope())
    async with store.engine.connect() as connection:
        assert await connection.scalar(text("SELECT count(*) FROM actorjobs_runs")) == 3

    for revision in reversed(REVISIONS[:-1]):
        await store.downgrade()
        assert await store.schema_version() == revision
    with pytest.raises(aj.InvalidOption, match=f"no schema before {REVISIONS[0]}"):
        await store.downgrade()
    async with store.engine.connect() as connection:
        downgraded = await connection.run_sync(lambda connection: set(describe_schema(connection)))
    assert downgraded == await build_schema(every_server or "sqlite", partial(upgrade, revision=REVISIONS[0]))


async def test_incompatible_schema_is_rejected_and_left_unchanged(empty_urls: list[str], stores: Stores) -> None:
    url = empty_urls[0]
    store = await stores.create(url)
    async with store.engine.begin() as connection:
        await connection.run_sync(create_incompatible_schema)
        before = await connection.run_sync(lambda connection: set(describe_schema(connection)))

    for attempt in (store.check_schema, store.migrate, aj.Runtime(store=url).open):
        with pytest.raises(aj.errors.SchemaOutdated, match=INCOMPATIBLE_SCHEMA_ERROR):
            await attempt()

    assert await store.schema_version() == "99990101"
    async with store.engine.connect() as connection:
        assert await connection.run_sync(lambda connection: set(describe_schema(connection))) == before
        assert await connection.scalar(text("SELECT oldest_compatible FROM actorjobs_identity")) == "99990101"
