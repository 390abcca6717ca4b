"""`JobHarness` with an application's own runtime, database, and I/O."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing, nullcontext
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from fastapi import FastAPI
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.sql.compiler import SQLCompiler

import actorjobs as aj
from actorjobs._store.backends.sqlite import database as sqlite
from actorjobs._store.backends.sqlite import template
from actorjobs._worker import idle
from actorjobs.integrations.fastapi import lifespan
from actorjobs.testing.harness import JobHarness


@aj.job("harness:echo")
async def echo(number: int) -> int:
    return number


@pytest.mark.slow
async def test_application_runtime_is_borrowed_and_restored(sqlite_url: str) -> None:
    runtime = aj.Runtime(jobs=[echo], store="postgresql://production/shop", broker="amqp://production/")
    settings = runtime.settings
    for _ in range(2):
        async with JobHarness(runtime, store=sqlite_url) as harness, lifespan(runtime)(FastAPI()):
            handle = await echo.options(delay=60).dispatch(1)
            await harness.advance(minutes=1)
            assert [(run.id, run.result) for run in await runtime.runs.list()] == [(handle.id, 1)]
    assert (runtime.is_open, runtime.settings) == (False, settings)


async def test_ready_app_replaces_the_context(job_harness: Any) -> None:
    @aj.job("harness:send")
    async def send(ctx: aj.JobContext[list[str]]) -> None:
        ctx.app.append("sent")

    outbox: list[str] = []
    real_outbox: list[str] = []
    runtime = aj.Runtime(jobs=[send], context=partial(nullcontext, real_outbox))
    for target in (send, runtime):
        async with job_harness(target, app=outbox) as harness:
            await send.dispatch()
            await harness.drain()
    assert (outbox, real_outbox) == (["sent", "sent"], [])
    with pytest.raises(aj.InvalidOption, match="either app= or context="):
        job_harness(send, app=outbox, context=nullcontext)
    with pytest.raises(aj.InvalidOption, match="is isolated, so it cannot share app="):
        job_harness(echo, app=outbox, queues={"default": aj.Queue(1, isolation="process")})


async def test_runtime_must_be_alone_and_closed(sqlite_url: str) -> None:
    runtime = aj.Runtime(jobs=[echo], store=sqlite_url)
    with pytest.raises(aj.InvalidOption, match="Expected a runtime alone"):
        JobHarness(runtime, store=sqlite_url, queues={"default": 1})
    async with runtime.client():
        with pytest.raises(aj.InvalidOption, match="already open"):
            await JobHarness(runtime, store=sqlite_url).__aenter__()


@pytest.mark.slow
async def test_drain_waits_for_io(sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle, "IO_SECONDS", 600)

    @aj.job("harness:slow")
    async def slow() -> None:
        await asyncio.sleep(10 * idle.STALLED_SECONDS)

    async with JobHarness(slow, store=sqlite_url) as harness:
        handle = await slow.dispatch()
        await harness.drain()
        assert (await handle.run()).state is aj.RunState.SUCCEEDED


@pytest.mark.slow
async def test_handler_that_hangs_is_awaited_only_once(sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    @aj.job("harness:hang", timeout=60, retries=0)
    async def hang() -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(idle, "IO_SECONDS", 0.1)
    async with JobHarness(hang, store=sqlite_url) as harness:
        handle = await hang.dispatch()
        await harness.drain()
        monkeypatch.setattr(idle, "IO_SECONDS", 600)
        await harness.advance(minutes=1)
        assert (await handle.run()).errors[0].name == "AttemptTimedOut"


async def test_closing_cancels_a_handler_without_advancing_the_clock(sqlite_url: str) -> None:
    started = asyncio.Event()

    @aj.job("harness:endless")
    async def endless() -> None:
        started.set()
        await asyncio.Event().wait()

    async with JobHarness(endless, store=sqlite_url, namespace="closing", grace=0):
        handle = await endless.dispatch()
        await started.wait()
    async with aj.Runtime(store=sqlite_url, namespace="closing").client() as client:
        assert [attempt.outcome for attempt in await client.runs.attempts(handle.id)] == [aj.types.Outcome.INTERRUPTED]


async def test_dispatch_in_a_rollback_fixture_is_reported(postgres_url: str) -> None:
    async with (
        JobHarness(echo, store=postgres_url) as harness,
        harness.runtime.store.engine.connect() as connection,
        connection.begin(),
        AsyncSession(connection, join_transaction_mode="create_savepoint") as session,
    ):
        await echo.options(tx=session).dispatch(1)
        await session.commit()
        with pytest.raises(aj.InvalidOption, match="bound to a transaction that the test rolls back"):
            await harness.drain()


def test_clock_starts_now_or_at_the_given_time() -> None:
    assert datetime.now(UTC) <= JobHarness(echo, store="sqlite://").clock.now() <= datetime.now(UTC)
    start = datetime.fromisoformat("2030-01-01T01:00+01:00")
    assert str(JobHarness(echo, store="sqlite://", start=start).clock.now()) == "2030-01-01 00:00:00+00:00"
    with pytest.raises(aj.InvalidOption, match="time zone"):
        JobHarness(echo, store="sqlite://", start=start.replace(tzinfo=None))


def query(path: Path, sql: str) -> list[Any]:
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute(sql).fetchall()


async def run_test(url: str) -> None:
    async with JobHarness(echo, store=url, namespace="same") as harness:
        await echo.options(idempotency_key="same").dispatch(len(url))
        await harness.drain()
        assert [run.result for run in await harness.runtime.runs.list()] == [len(url)]


async def find_compiled(url: str) -> set[str]:
    """Run a test, and return the statements that it compiled."""
    with patch.object(SQLCompiler, "__init__", autospec=True, side_effect=SQLCompiler.__init__) as init:
        await run_test(url)
    return {str(call.args[0]) for call in init.call_args_list}


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", ["new.db", "application.db", None])
async def test_later_tests_neither_migrate_nor_compile(tmp_path: Path, name: str | None) -> None:
    query(tmp_path / "application.db", "CREATE TABLE invoices (id INTEGER)")
    sqlite._compiled_statements.clear()  # Otherwise, it could overflow between the two tests.
    first = await find_compiled("sqlite://")
    with patch("actorjobs._store.sql.migrate._run_migrations") as migrate:
        second = await find_compiled(f"sqlite:///{tmp_path / name}" if name else "sqlite://")
    migrate.assert_not_called()
    # Every test checks the schema and registers a worker, whereas the statements of maintenance depend on timing.
    for fragment in ("pragma_table_info", "INSERT INTO actorjobs_workers"):
        assert [any(fragment in sql for sql in compiled) for compiled in (first, second)] == [True, False]


async def test_each_file_is_a_separate_store_with_the_migrated_schema(tmp_path: Path, sqlite_template: Path) -> None:
    schema = "SELECT sql FROM sqlite_master UNION SELECT oldest_compatible FROM actorjobs_identity ORDER BY 1"
    store_ids: list[Any] = []
    for name in ("first.db", "second.db", "first.db"):
        await run_test(f"sqlite:///{tmp_path / name}")
        assert query(tmp_path / name, schema) == query(sqlite_template, schema)
        store_ids += query(tmp_path / name, "SELECT id FROM actorjobs_identity")
    assert store_ids[0] == store_ids[2] != store_ids[1]


async def test_driver_needs_no_iterdump(monkeypatch: pytest.MonkeyPatch) -> None:
    class Connection(sqlite3.Connection):
        iterdump: Any = None  # As in pysqlite3, which applications substitute to get a newer SQLite.

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Connection))
    template._dump_template.cache_clear()
    await run_test("sqlite://")


@pytest.mark.slow_variants
@pytest.mark.parametrize("limits", [[], [aj.Rate(100, per=1)]], ids=["unlimited", "rate"])
async def test_drain_performs_runs_that_handlers_dispatch_on_a_connection(sqlite_url: str, limits: Any) -> None:
    performed: list[int] = []

    async def countdown(number: int) -> None:
        performed.append(number)
        if number:
            async with harness.runtime.store.engine.begin() as connection:
                await jobs[number % 2].options(tx=connection).dispatch(number - 1)

    jobs = [aj.job(f"harness:{queue}", queue=queue, limits=limits)(countdown) for queue in ("a", "b")]
    async with JobHarness(*jobs, store=sqlite_url) as harness:
        await jobs[0].dispatch(5)
        await harness.drain()
        assert performed == [5, 4, 3, 2, 1, 0]


@pytest.mark.slow_variants
@pytest.mark.parametrize("delay", [0, 30])
@pytest.mark.parametrize(
    ("limit", "offsets"),
    [(aj.Rate(1, per=10), [0, 10, 20]), (aj.Concurrency(1), [0, 0, 0]), (aj.Ordered(), [0, 0, 0])],
    ids=["rate", "concurrency", "ordered"],
)
async def test_limited_runs_start_on_time_in_another_queue(
    every_url: str, limit: Any, offsets: list[int], delay: int
) -> None:
    started: list[int] = []

    @aj.job("harness:limited", limits=limit)
    async def limited() -> None:
        started.append(round(harness.clock.monotonic()))

    async with JobHarness(limited, store=every_url, queues={"other": 5}) as harness:
        await harness.drain()  # The pool has now looked for limited runs, and found none.
        for _ in offsets:
            await limited.options(queue="other", delay=delay).dispatch()
        await harness.advance(100)
    assert started == [delay + offset for offset in offsets]
