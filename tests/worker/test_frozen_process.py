"""A process that freezes while holding row locks does not block unrelated work."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import pytest
from sqlalchemy import Connection, literal, select, text
from sqlalchemy.util import await_only

import actorjobs as aj
from actorjobs._store.backends.mysql import database as mysql
from actorjobs._store.schema.tables import metadata
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

may_finish: list[str] = []


@aj.job("frozen:call", limits=[aj.Concurrency(5, key="customer", by="customer")])
async def call(customer: str) -> None: ...


@aj.job("frozen:fragile", limits=[aj.Breaker(after=5, of=10, pause=60, key="fragile")])
async def fragile() -> None:
    await until(lambda: may_finish)


@aj.job("frozen:plain")
async def plain() -> None: ...


def new_runtime(url: str, *schedules: aj.Schedule) -> aj.Runtime:
    return aj.Runtime(store=url, jobs=[call, fragile, plain], schedules=schedules, grace=0)


@asynccontextmanager
async def locked(runtime: aj.Runtime, table: str, column: str, value: str) -> AsyncGenerator[None]:
    async with runtime.store.engine.begin() as frozen:
        columns = metadata.tables[f"actorjobs_{table}"].c
        query = select(literal(1)).where(columns.namespace == "default", columns[column] == value).with_for_update()
        assert (await frozen.execute(query)).all()
        yield


async def test_runs_with_other_limit_keys_continue(any_url: str) -> None:
    async with new_runtime(any_url) as runtime:
        await (await call.dispatch("a")).result(timeout=TIMEOUT_SECONDS)
        async with locked(runtime, "limit_keys", "name", "customer=a"):
            blocked = await call.dispatch("a")
            for other in (call.envelope("b"), plain.envelope(), call.envelope("b"), call.envelope("c")):
                await (await runtime.dispatch(other)).result(timeout=TIMEOUT_SECONDS)
            assert (await runtime.runs.get(blocked.id)).state is aj.RunState.QUEUED
            assert not runtime.health
        await blocked.result(timeout=TIMEOUT_SECONDS)


async def test_attempt_settles_while_its_breaker_is_locked(any_url: str) -> None:
    may_finish.clear()
    async with new_runtime(any_url) as runtime:
        run = await fragile.dispatch()
        await until(lambda: runtime.statistics()["default"].busy)
        async with locked(runtime, "limit_keys", "name", "fragile"):
            may_finish.append("now")
            await run.result(timeout=TIMEOUT_SECONDS)


async def test_a_worker_starts_and_other_schedules_tick(any_url: str) -> None:
    schedules = aj.Schedule("a", job=plain, every=1), aj.Schedule("b", job=plain, every=1)
    async with new_runtime(any_url, *schedules):
        pass
    async with new_runtime(any_url).client() as client, locked(client, "schedules", "name", "a"):
        before = {schedule.name: schedule.last_run for schedule in await client.store.schedules.list()}

        async def has_ticked() -> set[str]:
            return {
                schedule.name
                for schedule in await client.store.schedules.list()
                if schedule.last_run != before[schedule.name]
            }

        async with new_runtime(any_url, *schedules):
            await becomes(has_ticked)
            assert await has_ticked() == {"b"}


async def test_other_runs_and_batches_are_unblocked(any_url: str) -> None:
    async with new_runtime(any_url).client() as client:
        first = await plain.dispatch()
        blocked, free = [await plain.options(after=[first]).dispatch() for _ in range(2)]
        async with client.batch("blocked") as blocked_batch:
            await blocked_batch.dispatch(plain)
        async with client.batch("free") as free_batch:
            await free_batch.dispatch(plain)

        async def has_finished(batch_id: str) -> bool:
            return (await client.store.batches.get(batch_id)).ended_at is not None

        async with (
            locked(client, "runs", "id", blocked.id),
            locked(client, "batches", "id", blocked_batch.id),
            new_runtime(any_url),
        ):
            await free.result(timeout=TIMEOUT_SECONDS)
            await becomes(lambda: has_finished(free_batch.id))
            assert not await has_finished(blocked_batch.id)
        async with new_runtime(any_url):
            await blocked.result(timeout=TIMEOUT_SECONDS)
            await becomes(lambda: has_finished(blocked_batch.id))


async def test_mysql_and_mariadb_release_the_locks_and_the_pool_recovers(
    mariadb_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mysql, "IDLE_TRANSACTION_SECONDS", 1)
    async with new_runtime(mariadb_url).client() as client, client.store.engine.connect() as other:
        await plain.dispatch()
        database = client.store._database
        is_locked = asyncio.Event()
        may_continue = asyncio.Event()

        def freeze(connection: Connection) -> None:
            connection.execute(text("SELECT 1 FROM actorjobs_runs FOR UPDATE"))
            is_locked.set()
            await_only(may_continue.wait())

        async def is_free() -> bool:
            return bool(await other.scalar(text("SELECT 1 FROM actorjobs_runs FOR UPDATE SKIP LOCKED")))

        frozen = asyncio.create_task(database.write(freeze))
        await is_locked.wait()
        await client.store.now()  # Open a second connection and leave it idle.
        await becomes(is_free)
        await other.rollback()
        may_continue.set()
        with pytest.raises(aj.StoreUnavailable):
            await frozen
        await asyncio.gather(client.store.now(), client.store.now())
