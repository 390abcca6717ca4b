"""A process stands still inside a transaction, and keeps its locks. All that does not need these rows goes on."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import pytest
from sqlalchemy import Connection, text
from sqlalchemy.util import await_only

import actorjobs as aj
from actorjobs._store.backends.mysql import database as mysql
from tests.support.waiting import TIMEOUT_SECONDS, becomes, until

may_end = list[str]()


@aj.job("frozen:call", limits=[aj.Concurrency(5, key="customer", by="customer")])
async def call(customer: str) -> None: ...


@aj.job("frozen:fragile", limits=[aj.Breaker(after=5, of=10, pause=60, key="fragile")])
async def fragile() -> None:
    await until(lambda: may_end)


@aj.job("frozen:plain")
async def plain() -> None: ...


def shop(url: str, *schedules: aj.Schedule) -> aj.Runtime:
    return aj.Runtime(store=url, jobs=[call, fragile, plain], schedules=schedules, grace=0)


@asynccontextmanager
async def locked(runtime: aj.Runtime, table: str, column: str, value: str) -> AsyncGenerator[None]:
    async with runtime.store.engine.begin() as frozen:
        query = text(f"SELECT 1 FROM actorjobs_{table} WHERE namespace = 'default' AND {column} = :value FOR UPDATE")
        assert (await frozen.execute(query, {"value": value})).all()
        yield


async def test_runs_with_other_keys_go_on(any_url: str) -> None:
    async with shop(any_url) as runtime:
        await (await call.dispatch("a")).result(timeout=TIMEOUT_SECONDS)
        async with locked(runtime, "limit_keys", "name", "customer=a"):
            held = await call.dispatch("a")
            for other in (call.envelope("b"), plain.envelope(), call.envelope("b"), call.envelope("c")):
                await (await runtime.dispatch(other)).result(timeout=TIMEOUT_SECONDS)
            assert (await runtime.runs.get(held.id)).state is aj.RunState.QUEUED
            assert not runtime.health
        await held.result(timeout=TIMEOUT_SECONDS)


async def test_an_attempt_ends_while_its_breaker_is_locked(any_url: str) -> None:
    may_end.clear()
    async with shop(any_url) as runtime:
        run = await fragile.dispatch()
        await until(lambda: runtime.statistics()["default"].busy)
        async with locked(runtime, "limit_keys", "name", "fragile"):
            may_end.append("now")
            await run.result(timeout=TIMEOUT_SECONDS)


async def test_a_worker_starts_and_other_schedules_tick(any_url: str) -> None:
    both = aj.Schedule("a", job=plain, every=1), aj.Schedule("b", job=plain, every=1)
    async with shop(any_url, *both):
        pass
    async with shop(any_url).client() as office, locked(office, "schedules", "name", "a"):
        before = {one.name: one.last_run for one in await office.store.schedules.list()}

        async def has_ticked() -> set[str]:
            return {one.name for one in await office.store.schedules.list() if one.last_run != before[one.name]}

        async with shop(any_url, *both):
            await becomes(has_ticked)
            assert await has_ticked() == {"b"}


async def test_other_runs_and_batches_are_released(any_url: str) -> None:
    async with shop(any_url).client() as office:
        first = await plain.dispatch()
        held, free = [await plain.options(after=[first]).dispatch() for _ in range(2)]
        async with office.batch("held") as held_batch:
            await held_batch.dispatch(plain)
        async with office.batch("free") as free_batch:
            await free_batch.dispatch(plain)

        async def has_ended(batch_id: str) -> bool:
            return (await office.store.batches.get(batch_id)).ended_at is not None

        async with (
            locked(office, "runs", "id", held.id),
            locked(office, "batches", "id", held_batch.id),
            shop(any_url),
        ):
            await free.result(timeout=TIMEOUT_SECONDS)
            await becomes(lambda: has_ended(free_batch.id))
            assert not await has_ended(held_batch.id)
        async with shop(any_url):
            await held.result(timeout=TIMEOUT_SECONDS)
            await becomes(lambda: has_ended(held_batch.id))


async def test_mysql_and_mariadb_free_the_locks_and_the_pool_goes_on(
    mariadb_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mysql, "ABANDONED_SECONDS", 1)
    async with shop(mariadb_url).client() as office, office.store.engine.connect() as other:
        await plain.dispatch()
        database, is_locked, may_go_on = office.store._database, asyncio.Event(), asyncio.Event()

        def stand_still(connection: Connection) -> None:
            connection.execute(text("SELECT 1 FROM actorjobs_runs FOR UPDATE"))
            is_locked.set()
            await_only(may_go_on.wait())

        async def is_free() -> bool:
            return bool(await other.scalar(text("SELECT 1 FROM actorjobs_runs FOR UPDATE SKIP LOCKED")))

        frozen = asyncio.create_task(database.write(stand_still))
        await is_locked.wait()
        await office.store.now()  # on a second connection, which then is idle
        await becomes(is_free)
        await other.rollback()
        may_go_on.set()
        with pytest.raises(aj.StoreUnavailable):
            await frozen
        await asyncio.gather(office.store.now(), office.store.now())
