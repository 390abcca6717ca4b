"""Rows corrupted by hand are reported and can be deleted, and other rows are unaffected.

The tests write invalid values to each column of each table while a worker performs runs
and a client requests the dashboard.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, TypeAlias, TypeVar

import httpx
import pytest
from pydantic import BaseModel
from sqlalchemy import Boolean, Column, Connection, Double, Table, create_engine, delete, insert, select, text
from sqlalchemy.exc import DBAPIError
from starlette.applications import Starlette

import actorjobs as aj
from actorjobs._model.run import new_id
from actorjobs._store.records import AttemptStats
from actorjobs._store.schema.columns import EPOCH, HexBytes, LongText, ShortText, UtcDateTime
from actorjobs._store.schema.tables import DURATION_BUCKETS, metadata
from actorjobs.web import Dashboard, Tokens, User
from tests.store.databases import admin_engine

TIMEOUT = 180
"""The timeout in seconds, which is reached only if a test hangs."""
PAGES = (
    "",
    "/runs",
    "/errors",
    "/queues",
    "/limits",
    "/tenants",
    "/workers",
    "/jobs",
    "/schedules",
    "/batches",
    "/audit",
)
API = ("/runs", "/queues", "/limits", "/tenants", "/errors")
JSON = ('{"n":1,}', "[1", "7", "null", '"x"', "[[1]]", "[" * 600 + "]" * 600)
INVALID_UTF8 = ("CAST(x'22ff22' AS TEXT)", "x'00ff'", f"x'{'ff' * 16}'")
UNREADABLE = {"'x'", "'20260-01-01'", "'infinity'", "'[1'"}
PLAIN_TEXT = ("tracestate", "baggage", "reason", "result_details")
"""The columns in which any text is valid. Details that fail their checksum are ignored."""
STRINGS = ("", "xyz", "a" * 36)
NUMBERS = ("-1", "0", "2147483647", "1000000000000", "9223372036854775807", "'x'")
FLOATS = ("'NaN'", "'Infinity'", "-1", "1e300", "'x'")
TIMES = (
    *("'20260-01-01'", "'infinity'", "'-infinity'", "'4000-01-01 BC'"),  # PostgreSQL
    *("'1000-01-01'", "'9999-12-31 23:59:59'", "0"),  # MariaDB, MySQL
    *("'x'", "-1", "9223372036854775807", "-9223372036854775808"),  # SQLite
)

T = TypeVar("T")
ColumnSelector: TypeAlias = Callable[[Table], Sequence[Column[Any]]]


class Order(BaseModel):
    n: int


@aj.job("corruption:order", queue="orders", retry=aj.Retry(attempts=1))
async def order(order: Order) -> int:
    if order.n < 0:
        raise ValueError(order.n)
    return order.n


@aj.job("corruption:mail", queue="emails", limits=[aj.Rate(1000, per=1, key="emails")])
async def mail(n: int) -> int:
    return n


@aj.job("corruption:nightly", queue="orders")
async def nightly() -> None: ...


@aj.job("corruption:wait", queue="orders")
async def wait(ctx: aj.DurableContext) -> None:
    await ctx.write_stream("waiting for approval")
    await ctx.wait_for("approval", int)


SCHEDULES = [aj.Schedule("nightly", job=nightly, cron="30 2 * * *"), aj.Schedule("hourly", job=nightly, every=3600)]


class Shop:
    """A worker, an HTTP client for its dashboard, and direct access to the database."""

    def __init__(self, url: str, runtime: aj.Runtime, browser: httpx.AsyncClient) -> None:
        self.url = url
        self.runtime = runtime
        self.browser = browser
        is_file = url.startswith("sqlite")
        self._file = create_engine(url, connect_args={"timeout": TIMEOUT}) if is_file else None
        self._server = None if is_file else admin_engine(url)

    async def close(self) -> None:
        if self._file is not None:
            self._file.dispose()
        if self._server is not None:
            await self._server.dispose()

    async def transact(self, work: Callable[[Connection], T]) -> T:
        """Run `work` in a transaction, raising `DBAPIError` if the database rejects it."""
        if self._file is not None:
            with self._file.begin() as connection:
                return work(connection)
        assert self._server is not None
        async with self._server.begin() as connection:
            return await connection.run_sync(work)

    def has_id(self, run_id: str) -> str:
        """Return the SQL condition that selects a run."""
        return f"id = '{run_id}'" if self.url.startswith("postgres") else f"id = x'{run_id.replace('-', '')}'"

    async def try_corrupt(self, column: Column[Any], value: str, where: str = "1 = 1") -> bool:
        """Write the value to the matching rows, and return whether the database accepted it."""
        statement = text(f"UPDATE {column.table} SET {column.name} = {value} WHERE {where}".replace(":", "\\:"))
        try:
            await self.transact(lambda connection: connection.execute(statement))
        except DBAPIError:
            return False
        return True

    async def check_others(self) -> None:
        """Check that operations on other rows still work."""
        await self.runtime.store.statistics.waiting(EPOCH)
        handles = [await order.dispatch(Order(n=2), tenant="acme"), await mail.dispatch(3)]
        assert [await handle.result(TIMEOUT) for handle in handles] == [2, 3]
        for path in (*PAGES, *(f"/api/v1{path}" for path in API), *(f"/runs/{handle.id}" for handle in handles)):
            response = await self.browser.get(path)
            assert response.status_code == 200, (path, response.text[:2000])
        ids = {handle.id for handle in handles}
        assert ids <= {record["run"].id async for record in self.runtime.runs.export()}
        page = await self.runtime.runs.list(limit=3)
        listed: set[str] = set()
        while page.cursor is not None:
            listed.update(run.id for run in page)
            page = await self.runtime.runs.list(limit=3, cursor=page.cursor)
        assert ids <= listed.union(run.id for run in page)
        assert handles[0].id in {run.id for run in await self.runtime.runs.list(limit=1000, payload={"n": "2"})}
        assert sum((await self.runtime.runs.counts(payload={"n": "2"})).states.values()) >= 1
        assert not (await self.runtime.runs.cancel_many(job="corruption:order", limit=1000)).failed
        async with aj.Runtime(store=self.url, jobs=[order, mail, nightly], schedules=SCHEDULES).client():
            await self.runtime.runs.delete_many(job="corruption:mail")
        await self.runtime.runs.delete(handles[0].id)


@asynccontextmanager
async def open_shop(url: str) -> AsyncGenerator[Shop]:
    runtime = aj.Runtime(store=url, jobs=[order, mail, nightly, wait], schedules=SCHEDULES, grace=0)
    dashboard = Dashboard(runtime, authorize=Tokens({"token-of-ann-0123": User(name="ann", role="operator")}))
    app = Starlette()
    app.mount("/", dashboard)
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


def invalid_values(column: Column[Any]) -> Sequence[str]:
    """Return invalid SQL values for the column. Each database accepts some of them."""
    match column.type:
        case UtcDateTime():
            return TIMES
        case LongText():
            return [*(f"'{value}'" for value in (*JSON, *STRINGS)), *INVALID_UTF8]
        case ShortText():
            return [
                *(f"'{value}'" for value in STRINGS),
                *(() if column.name in ("id", "claimed_by") else INVALID_UTF8),
            ]
        case HexBytes():
            return [f"'{value}'" for value in STRINGS]
        case Double():
            return FLOATS
        case Boolean():
            return ("'x'",)
        case _:
            return NUMBERS


on_two_stores = pytest.mark.parametrize(
    ("system_server", "select_columns"),
    [
        ("sqlite", all_columns),
        ("postgres", one_of_each_type),
        pytest.param("postgres", all_columns, marks=pytest.mark.extended),
    ],
    indirect=["system_server"],
)


@pytest.mark.long
@on_two_stores
async def test_corrupt_due_runs_do_not_affect_other_runs(system_store_url: str, select_columns: ColumnSelector) -> None:
    """A due run with one invalid value is either performed or reported as corrupt."""
    runs = metadata.tables["actorjobs_runs"]
    async with open_shop(system_store_url) as shop:
        for column in select_columns(runs):
            victims: list[str] = []
            for value in invalid_values(column):
                victim = (await order.dispatch(Order(n=1), delay=3600)).id
                if not await shop.try_corrupt(column, value, shop.has_id(victim)) or column.name == "namespace":
                    continue
                victims.append(victim)
                if value in UNREADABLE and column.name not in PLAIN_TEXT:
                    assert column.name in str((await shop.runtime.runs.get(victims[-1])).corruption), value
            if column.name != "available_at":
                await shop.try_corrupt(runs.c.available_at, "inserted_at", "state = 'scheduled'")
            await shop.check_others()
            await asyncio.gather(*map(shop.runtime.runs.delete, victims))


@pytest.mark.slow
@pytest.mark.parametrize("value", ["'[1'", *INVALID_UTF8])
async def test_run_with_corrupt_unset_fields_is_reported_and_not_performed(sqlite_url: str, value: str) -> None:
    runs = metadata.tables["actorjobs_runs"]
    async with open_shop(sqlite_url) as shop:
        victim = (await order.dispatch(Order(n=1), delay=3600)).id
        assert await shop.try_corrupt(runs.c.unset_fields, value, shop.has_id(victim))
        assert await shop.try_corrupt(runs.c.available_at, "inserted_at", shop.has_id(victim))
        run = await shop.runtime.runs.wait(victim, TIMEOUT)
    assert run.state is aj.RunState.DEAD_LETTERED
    assert "unset_fields" in str(run.corruption)


@pytest.mark.long
@on_two_stores
async def test_corrupt_lost_runs_do_not_block_rescue(system_store_url: str, select_columns: ColumnSelector) -> None:
    """A dead worker's intact runs are rescued even though its other runs are corrupt."""
    runs = metadata.tables["actorjobs_runs"]
    async with open_shop(system_store_url) as shop:
        lost = [(await order.dispatch(Order(n=1), delay=3600)).id for _ in range(3)]
        for column in select_columns(runs):
            for value in ("NULL", *invalid_values(column)) if column.name != "namespace" else ():
                victim = (await order.dispatch(Order(n=1), delay=3600)).id
                await shop.try_corrupt(column, value, shop.has_id(victim))
        gone = "'running', claimed_at = inserted_at, claimed_by = coalesce(claimed_by, 'gone')"
        await shop.try_corrupt(runs.c.state, gone, "state = 'scheduled'")
        await shop.try_corrupt(runs.c.claimed_by, "NULL", shop.has_id(lost[0]))
        finished = [await shop.runtime.runs.wait(run_id, TIMEOUT) for run_id in lost]
        assert [run.state for run in finished] == [aj.RunState.SUCCEEDED] * 3
        assert not shop.runtime.health
        await shop.check_others()
        for run in await shop.runtime.runs.list(state="running", limit=1000):
            assert run.corruption is not None
            await shop.runtime.runs.delete(run.id)


async def _insert_form_rows(shop: Shop) -> None:
    shared = {"namespace": "default", "ends_at": datetime.now(UTC) + timedelta(days=1)}
    preview = insert(metadata.tables["actorjobs_previews"]).values(id="preview", part=0, run_ids=new_id(), **shared)
    submission = insert(metadata.tables["actorjobs_submissions"]).values(digest="digest", location="/runs", **shared)
    for statement in (preview, submission):
        await shop.transact(partial(Connection.execute, statement=statement))


async def populate(shop: Shop) -> None:
    """Insert rows into every table."""
    runtime = shop.runtime
    await mail.dispatch(1)
    failed = await order.dispatch(Order(n=-1), tenant="acme")
    await runtime.runs.wait(failed.id, TIMEOUT)
    await runtime.runs.cancel((await order.dispatch(Order(n=1), delay=3600)).id, reason="test")
    waiting = await wait.dispatch()
    await runtime.runs.send(waiting.id, "comment", "unread", key="first")
    while not await shop.transact(lambda connection: connection.execute(text("SELECT 1 FROM actorjobs_waits")).first()):
        await asyncio.sleep(0.01)
    async with runtime.batch("pages", then=nightly) as batch:
        await batch.dispatch_many([order.envelope(Order(n=1), delay=3600)])
    await runtime.limits.set("tenant=acme", concurrency=5)
    await runtime.queues.scale("emails", 5)
    await shop.browser.post("/queues/emails/resume")
    await runtime.store.operations.begin("cancel", "all runs")
    await runtime.store.sessions.begin("digest", "ann", "mac", timedelta(hours=1))
    await _insert_form_rows(shop)
    await runtime.store.statistics.record_backlog({"emails": 5})
    counted = AttemptStats(succeeded=1, within=[0] * (len(DURATION_BUCKETS) + 1))
    await runtime.store.statistics.add({("emails", mail.name): counted})  # The worker would take 10 s to do this.


@pytest.mark.long
@on_two_stores
async def test_corrupt_rows_in_other_tables_do_not_affect_runs(
    system_store_url: str, select_columns: ColumnSelector
) -> None:
    async with open_shop(system_store_url) as shop:
        await populate(shop)
        for table in metadata.sorted_tables:
            if table.name == "actorjobs_dependencies":
                await mail.options(after=await order.dispatch(Order(n=1), delay=3600)).dispatch(1)
            elif table.name == "actorjobs_aliases":
                alias = insert(table).values(id=new_id(), run_id=(await mail.dispatch(1)).id)
                await shop.transact(partial(Connection.execute, statement=alias))
            elif table.name == "actorjobs_encryption":
                record = insert(table).values(namespace="other", id=new_id())
                await shop.transact(partial(Connection.execute, statement=record))
            if table.name != "actorjobs_runs":
                await _check_table(shop, table, select_columns(table))


async def test_corrupt_settings_are_reported_and_can_be_removed(sqlite_url: str) -> None:
    async with open_shop(sqlite_url) as shop:
        runtime = shop.runtime
        tables = metadata.tables
        await populate(shop)
        await shop.try_corrupt(tables["actorjobs_limit_settings"].c.rule, "'[1'")
        await shop.try_corrupt(tables["actorjobs_schedules"].c.envelope, "'[1'")
        await shop.try_corrupt(tables["actorjobs_queues"].c.concurrency, "1000000000000")
        [limit] = [entry for entry in await runtime.limits.list() if entry.is_set]
        assert (limit.key, limit.reason) == ("tenant=acme", "rule is not JSON")
        await runtime.limits.clear("tenant=acme")
        assert not any(entry.is_set for entry in await runtime.limits.list())
        for schedule in await runtime.schedules.list():
            assert "The schedule's envelope is corrupt." in str(schedule.last_error)
            await runtime.schedules.delete(schedule.name, force=True)
        assert all("concurrency must be between" in str(queue.reason) for queue in await runtime.queues.list())
        assert (await runtime.queues.scale("emails", 5)).reason is None


async def _check_table(shop: Shop, table: Table, columns: Sequence[Column[Any]]) -> None:
    """Corrupt one column at a time, in all rows of the table."""
    before = await shop.transact(lambda connection: connection.execute(select(table)).mappings().all())
    assert before, f"{table.name} is empty"

    def restore(connection: Connection) -> None:
        connection.execute(delete(table))
        connection.execute(insert(table), [dict(row) for row in before])

    for column in columns:
        if not column.name.startswith("within_"):  # These columns are all equivalent.
            accepted = [value for value in reversed(invalid_values(column)) if await shop.try_corrupt(column, value)]
            for value in accepted[:1]:
                await shop.try_corrupt(column, value)
                await shop.check_others()
                await shop.transact(restore)
