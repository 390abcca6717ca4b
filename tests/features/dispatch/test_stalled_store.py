"""Dispatches while a real database is locked or frozen."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Awaitable
from contextlib import closing
from typing import Any

import pytest
from sqlalchemy import make_url

import actorjobs as aj
from actorjobs._engine import dispatch_deadline
from actorjobs._runtime.internals import get_store
from actorjobs._store.backends.sqlite import database as sqlite
from actorjobs._store.backends.sqlite.dialect import SqliteDialect
from actorjobs._store.execution import insert_progress
from tests.conftest import MakeRuntime
from tests.store.databases import lock_runs_table
from tests.support.rabbitmq.proxy import Proxy
from tests.support.waiting import TIMEOUT_SECONDS, until


@aj.job("stalled:note")
async def note(number: int) -> None: ...


@pytest.fixture
def short_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dispatch_deadline, "STALL_SECONDS", 0.05)
    monkeypatch.setattr(dispatch_deadline, "TICK_SECONDS", 0.01)


def dispatch_in_every_way(runtime: aj.Runtime) -> list[Awaitable[Any]]:
    return [
        note.dispatch(1),
        note.options(idempotency_key="key").dispatch(2),
        runtime.dispatch_many([note.envelope(3), note.envelope(4)]),
        asyncio.to_thread(note.dispatch_sync, 5),
    ]


@pytest.mark.parametrize("count", [1, 2])
async def test_dispatch_that_is_canceled_while_sqlite_is_locked_creates_no_run(
    make_runtime: MakeRuntime, runs_url: str, monkeypatch: pytest.MonkeyPatch, count: int
) -> None:
    begin_write = sqlite.begin_write
    waits: list[None] = []

    def begin_patiently(connection: sqlite3.Connection, database: str, _timeout: float) -> None:
        waits.append(None)
        begin_write(connection, database, TIMEOUT_SECONDS)

    async with make_runtime(note).client() as runtime:
        with closing(sqlite3.connect(str(make_url(runs_url).database), timeout=TIMEOUT_SECONDS)) as other:
            other.execute("BEGIN IMMEDIATE")
            monkeypatch.setattr(sqlite, "begin_write", begin_patiently)
            groups = [[note.envelope(number) for number in range(count)] for _ in range(2)]
            first, second = [asyncio.create_task(runtime.dispatch_many(group)) for group in groups]
            await until(lambda: waits)
            first.cancel()
            second.cancel()
            await asyncio.wait([second])  # It does not wait for the writer's thread.
        await asyncio.wait([first])
        kept = await note.dispatch(9)
        assert [run.id for run in await runtime.runs.list()] == [kept.id]


async def test_store_reports_the_size_and_the_outcome_of_its_inserts(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    add_runs = SqliteDialect.add_runs
    allowances: list[int] = []

    def add_and_record(self: SqliteDialect, *arguments: Any, **options: Any) -> list[bool]:
        allowances.append(progress.allowance_seconds)
        return add_runs(self, *arguments, **options)

    monkeypatch.setattr(SqliteDialect, "add_runs", add_and_record)
    monkeypatch.setattr(insert_progress, "MIN_RUNS_PER_SECOND", 1)
    monkeypatch.setattr(SqliteDialect, "max_insert_size", 2)
    runtime = make_runtime(note)
    async with runtime.client():
        store = get_store(runtime)
        progress = store.dispatches.progress
        await store.dispatches.insert([note.envelope(number) for number in range(2)])
        await store.dispatches.insert_all([note.envelope(number) for number in range(3)])
        assert (allowances, progress.poll(), progress.poll()) == ([2, 3, 3], True, False)
        await store.dispatches.probe()  # Any other write
        assert progress.poll()


@pytest.mark.quick_everywhere
@pytest.mark.usefixtures("short_deadline")
async def test_dispatches_fail_while_the_runs_table_is_locked(any_url: str) -> None:
    async with aj.Runtime(store=any_url, jobs=[note]).client() as runtime, lock_runs_table(any_url):
        errors = await asyncio.gather(*dispatch_in_every_way(runtime), return_exceptions=True)
    for error in errors:
        assert isinstance(error, aj.StoreUnavailable)
        assert "for 0.05 s. The likely cause is a lock" in str(error)


@pytest.mark.usefixtures("short_deadline")
async def test_dispatch_that_expires_while_connecting_is_never_sent(postgres_url: str) -> None:
    async with Proxy(postgres_url) as proxy, aj.Runtime(store=proxy.url, jobs=[note]).client() as runtime:
        await get_store(runtime)._database.close()  # This only closes the pool's connections.
        proxy.black_hole()
        errors = await asyncio.gather(*dispatch_in_every_way(runtime), return_exceptions=True)
        proxy.heal()
    assert [getattr(error, "may_have_committed", None) for error in errors] == [False] * 4
    async with aj.Runtime(store=postgres_url, jobs=[note]).client() as runtime:
        assert not await runtime.runs.list()


async def test_timeout_of_the_driver_gives_the_time_and_the_likely_cause(postgres_url: str) -> None:
    async with aj.Runtime(store=postgres_url, jobs=[note]).client() as runtime:
        database: Any = get_store(runtime)._database

        def time_out(_connection: object) -> None:
            raise TimeoutError

        with pytest.raises(aj.StoreUnavailable, match=r"No response within 30 s\. The likely cause is a lock"):
            await database.write(time_out)


@pytest.mark.parametrize("stage", ["open", "seal"])
async def test_batch_fails_while_the_database_is_frozen(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch, stage: str
) -> None:
    def freeze_at(current_stage: str) -> None:
        if current_stage == stage:
            monkeypatch.setattr(runtime._session.pipeline._deadline, "_seconds", 0.05)
            proxy.black_hole()

    async def fill() -> None:
        freeze_at("open")
        async with runtime.batch("stalled"):
            freeze_at("seal")

    async with Proxy(postgres_url) as proxy, aj.Runtime(store=proxy.url, jobs=[note]).client() as runtime:
        with pytest.raises(aj.StoreUnavailable, match="accepted no dispatch"):
            await fill()
        proxy.heal()
