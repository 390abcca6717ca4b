"""Rows that somebody has damaged by hand: the damaged row is named and can be deleted, and all others go on.

Each column of each table gets each of some values that do not belong there, while a worker performs runs and a browser
looks at the dashboard.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Any, TypeAlias, TypeVar

import httpx
import pytest
from pydantic import BaseModel
from sqlalchemy import Boolean, Column, Connection, Double, Table, create_engine, delete, insert, select, text
from sqlalchemy.exc import DBAPIError
from starlette.applications import Starlette

import actorjobs as aj
from actorjobs._store.records import AttemptStats
from actorjobs._store.schema.columns import EPOCH, LongText, ShortText, UtcDateTime
from actorjobs._store.schema.tables import DURATION_BUCKETS, metadata
from actorjobs.web import Dashboard, Tokens, User
from tests.store.databases import admin_engine

LIMIT = 180
"""In seconds; reached only if something stands still."""
PAGES = ("", "/runs", "/errors", "/queues", "/limits", "/workers", "/jobs", "/schedules", "/batches", "/audit")
API = ("/runs", "/queues", "/limits", "/errors")
JSON = ('{"n":1,}', "[1", "7", "null", '"x"', "[[1]]", "[" * 600 + "]" * 600)
NO_TEXT = ("CAST(x'22ff22' AS TEXT)", "x'00ff'")
UNREADABLE = {"'x'", "'20260-01-01'", "'infinity'", "'[1'"}
PLAIN_TEXT = ("script", "tracestate", "baggage", "reason")
WORDS = ("", "xyz", "a" * 36)
NUMBERS = ("-1", "0", "2147483647", "1000000000000", "9223372036854775807", "'x'")
FRACTIONS = ("'NaN'", "'Infinity'", "-1", "1e300", "'x'")
TIMES = (
    *("'20260-01-01'", "'infinity'", "'-infinity'", "'4000-01-01 BC'"),  # PostgreSQL
    *("'1000-01-01'", "'9999-12-31 23:59:59'", "0"),  # MariaDB, MySQL
    *("'x'", "-1", "9223372036854775807", "-9223372036854775808"),  # SQLite
)

T = TypeVar("T")
ColumnsOf: TypeAlias = Callable[[Table], Sequence[Column[Any]]]


class Order(BaseModel):
    n: int


@aj.job("corruption:order", queue="orders", retry=aj.Retry(attempts=1))
async def order(order: Order) -> int:
    if order.n < 0:
        raise ValueError(order.n)
    return order.n


@aj.job("corruption:mail", queue="mails", limits=[aj.Rate(1000, per=1, key="mails")])
async def mail(n: int) -> int:
    return n


@aj.job("corruption:nightly", queue="orders")
async def nightly() -> None: ...


@aj.job("corruption:wait", queue="orders")
async def wait(ctx: aj.JobContext) -> None:
    await ctx.wait_for("approval", int)


SCHEDULES = [aj.Schedule("nightly", job=nightly, cron="30 2 * * *"), aj.Schedule("hourly", job=nightly, every=3600)]


class Shop:
    """A worker, a browser on its dashboard, and a way past both into the database."""

    def __init__(self, url: str, runtime: aj.Runtime, browser: httpx.AsyncClient) -> None:
        self.url, self.runtime, self.browser = url, runtime, browser
        is_file = url.startswith("sqlite")
        self._file = create_engine(url, connect_args={"timeout": LIMIT}) if is_file else None
        self._server = None if is_file else admin_engine(url)

    async def close(self) -> None:
        if self._file is not None:
            self._file.dispose()
        if self._server is not None:
            await self._server.dispose()

    async def transact(self, work: Callable[[Connection], T]) -> T:
        """`DBAPIError` for what the database refuses."""
        if self._file is not None:
            with self._file.begin() as connection:
                return work(connection)
        assert self._server is not None
        async with self._server.begin() as connection:
            return await connection.run_sync(work)

    async def is_damaged(self, column: Column[Any], value: str, where: str = "1 = 1") -> bool:
        """Write the value into these rows. False if the database does not take it."""
        statement = text(f"UPDATE {column.table} SET {column.name} = {value} WHERE {where}".replace(":", "\\:"))
        try:
            await self.transact(lambda connection: connection.execute(statement))
        except DBAPIError:
            return False
        return True

    async def check_others(self) -> None:
        """All that does not concern the damaged row goes on."""
        await self.runtime.store.statistics.waiting(EPOCH)
        made = [await order.dispatch(Order(n=2), tenant="acme"), await mail.dispatch(3)]
        assert [await one.result(LIMIT) for one in made] == [2, 3]
        for path in (*PAGES, *(f"/api/v1{path}" for path in API), *(f"/runs/{one.id}" for one in made)):
            answer = await self.browser.get(path)
            assert answer.status_code == 200, (path, answer.text[:2000])
        ids = {one.id for one in made}
        assert ids <= {one["run"].id async for one in self.runtime.runs.export()}
        page, listed = await self.runtime.runs.list(limit=3), set[str]()
        while page.cursor is not None:
            listed.update(run.id for run in page)
            page = await self.runtime.runs.list(limit=3, cursor=page.cursor)
        assert ids <= listed.union(run.id for run in page)
        assert made[0].id in {run.id for run in await self.runtime.runs.list(limit=1000, payload={"n": "2"})}
        assert sum((await self.runtime.runs.count_by_state(payload={"n": "2"})).values()) >= 1
        assert not (await self.runtime.runs.cancel_many(aj.RunFilter(job="corruption:order"), limit=1000)).failed
        async with aj.Runtime(store=self.url, jobs=[order, mail, nightly], schedules=SCHEDULES).client():
            await self.runtime.runs.delete_many(aj.RunFilter(job="corruption:mail"))
        await self.runtime.runs.delete(made[0].id)


@asynccontextmanager
async def opened(url: str) -> AsyncGenerator[Shop]:
    runtime = aj.Runtime(store=url, jobs=[order, mail, nightly, wait], schedules=SCHEDULES, grace=0)
    site = Dashboard(runtime, authorize=Tokens({"token-of-ann-0123": User(name="ann")}))
    app = Starlette()
    app.mount("/", site)
    headers = {"authorization": "Bearer token-of-ann-0123"}
    async with (
        runtime,
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test", headers=headers) as browser,
    ):
        shop = Shop(url, runtime, browser)
        yield shop
        await shop.close()


def all_columns(table: Table) -> Sequence[Column[Any]]:
    return list(table.columns)


def one_of_each_type(table: Table) -> Sequence[Column[Any]]:
    return list({type(column.type): column for column in table.columns}.values())


def values_for(column: Column[Any]) -> Sequence[str]:
    """Each database takes some of these."""
    match column.type:
        case UtcDateTime():
            return TIMES
        case LongText():
            return [*(f"'{value}'" for value in (*JSON, *WORDS)), *NO_TEXT]
        case ShortText():
            return [*(f"'{value}'" for value in WORDS), *(() if column.name in ("id", "claimed_by") else NO_TEXT)]
        case Double():
            return FRACTIONS
        case Boolean():
            return ("'x'",)
        case _:
            return NUMBERS


on_two_stores = pytest.mark.parametrize(
    ("system_server", "columns_of"),
    [
        ("sqlite", all_columns),
        ("postgres", one_of_each_type),
        pytest.param("postgres", all_columns, marks=pytest.mark.repeats),
    ],
    indirect=["system_server"],
)


@pytest.mark.long
@on_two_stores
async def test_runs(system_store_url: str, columns_of: ColumnsOf) -> None:
    """Due runs, each with one bad value. They are performed, or they are named as damaged; all can be deleted."""
    runs = metadata.tables["actorjobs_runs"]
    async with opened(system_store_url) as shop:
        for column in columns_of(runs):
            victims: list[str] = []
            for value in values_for(column):
                victim = (await order.dispatch(Order(n=1), delay=3600)).id
                if not await shop.is_damaged(column, value, f"id = '{victim}'") or column.name == "namespace":
                    continue
                victims.append(value.strip("'") if column.name == "id" else victim)
                if value in UNREADABLE and column.name not in PLAIN_TEXT:
                    assert column.name in str((await shop.runtime.runs.get(victims[-1])).corruption), value
            if column.name != "available_at":
                await shop.is_damaged(runs.c.available_at, "inserted_at", "state = 'scheduled'")
            await shop.check_others()
            await asyncio.gather(*map(shop.runtime.runs.delete, victims))


@pytest.mark.long
@on_two_stores
async def test_lost_runs(system_store_url: str, columns_of: ColumnsOf) -> None:
    """Runs of a worker that is gone, each with one bad value. All others are taken back."""
    runs = metadata.tables["actorjobs_runs"]
    async with opened(system_store_url) as shop:
        lost = [(await order.dispatch(Order(n=1), delay=3600)).id for _ in range(3)]
        for column in columns_of(runs):
            for value in ("NULL", *values_for(column)) if column.name != "namespace" else ():
                victim = (await order.dispatch(Order(n=1), delay=3600)).id
                await shop.is_damaged(column, value, f"id = '{victim}'")
        gone = "'running', claimed_at = inserted_at, claimed_by = coalesce(claimed_by, 'gone')"
        await shop.is_damaged(runs.c.state, gone, "state = 'scheduled'")
        await shop.is_damaged(runs.c.claimed_by, "NULL", f"id = '{lost[0]}'")
        ended = [await shop.runtime.runs.wait(run_id, LIMIT) for run_id in lost]
        assert [run.state for run in ended] == [aj.RunState.SUCCEEDED] * 3
        assert not shop.runtime.health
        await shop.check_others()
        for run in await shop.runtime.runs.list(state="running", limit=1000):
            assert run.corruption is not None
            await shop.runtime.runs.delete(run.id)


async def filled(shop: Shop) -> None:
    """Rows in every table."""
    runtime = shop.runtime
    await mail.dispatch(1)
    failed = await order.dispatch(Order(n=-1), tenant="acme")
    await runtime.runs.wait(failed.id, LIMIT)
    await runtime.runs.cancel((await order.dispatch(Order(n=1), delay=3600)).id, reason="test")
    await wait.dispatch()
    while not await shop.transact(lambda connection: connection.execute(text("SELECT 1 FROM actorjobs_steps")).first()):
        await asyncio.sleep(0.01)
    async with runtime.batch("pages", then=nightly) as batch:
        await batch.dispatch_many([order.envelope(Order(n=1), delay=3600)])
    await runtime.limits.set("tenant=acme", concurrency=5)
    await runtime.queues.scale("mails", 5)
    await shop.browser.post("/queues/mails/resume")
    await runtime.store.operations.begin("cancel", "all runs")
    await runtime.store.sessions.begin("digest", "ann", "proof", timedelta(hours=1))
    await runtime.store.statistics.record_backlog({"mails": 5})
    counted = AttemptStats(succeeded=1, within=[0] * (len(DURATION_BUCKETS) + 1))
    await runtime.store.statistics.add({("mails", mail.name): counted})  # the worker does so only after ten seconds


@pytest.mark.long
@on_two_stores
async def test_other_tables(system_store_url: str, columns_of: ColumnsOf) -> None:
    async with opened(system_store_url) as shop:
        await filled(shop)
        for table in metadata.sorted_tables:
            if table.name == "actorjobs_dependencies":
                await mail.options(after=await order.dispatch(Order(n=1), delay=3600)).dispatch(1)
            if table.name != "actorjobs_runs":
                await _check_table(shop, table, columns_of(table))


async def test_what_people_have_set_is_named_and_can_be_removed(sqlite_url: str) -> None:
    async with opened(sqlite_url) as shop:
        runtime, tables = shop.runtime, metadata.tables
        await filled(shop)
        await shop.is_damaged(tables["actorjobs_limit_settings"].c.rule, "'[1'")
        await shop.is_damaged(tables["actorjobs_schedules"].c.envelope, "'[1'")
        await shop.is_damaged(tables["actorjobs_queues"].c.concurrency, "1000000000000")
        [limit] = [one for one in await runtime.limits.list() if one.is_set]
        assert (limit.key, limit.reason) == ("tenant=acme", "rule is not JSON")
        await runtime.limits.clear("tenant=acme")
        assert not any(one.is_set for one in await runtime.limits.list())
        for schedule in await runtime.schedules.list():
            assert "its envelope cannot be read" in str(schedule.last_error)
            await runtime.schedules.delete(schedule.name)
        assert all("concurrency lies between" in str(one.reason) for one in await runtime.queues.list())
        assert (await runtime.queues.scale("mails", 5)).reason is None


async def _check_table(shop: Shop, table: Table, columns: Sequence[Column[Any]]) -> None:
    """Damage a column in all rows at once, then the next one."""
    before = await shop.transact(lambda connection: connection.execute(select(table)).mappings().all())
    assert before, f"{table.name} is empty"

    def restore(connection: Connection) -> None:
        connection.execute(delete(table))
        connection.execute(insert(table), [dict(row) for row in before])

    for column in columns:
        if not column.name.startswith("within_"):  # they are all alike
            taken = [value for value in reversed(values_for(column)) if await shop.is_damaged(column, value)]
            for value in taken[:1]:
                await shop.is_damaged(column, value)
                await shop.check_others()
                await shop.transact(restore)
