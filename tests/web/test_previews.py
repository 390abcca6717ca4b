"""The dashboard applies a confirmed action to the runs that its page counted."""

from __future__ import annotations

import asyncio
import re
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta
from html import unescape
from typing import Any

import pytest
from starlette.applications import Starlette

import actorjobs as aj
from actorjobs._jobs.dispatch.batch import Batch
from actorjobs._store.admin import previews
from actorjobs.web import Dashboard, User
from tests.support.waiting import becomes
from tests.web.conftest import Order, Shop, make_browser, order
from tests.web.forms.support import find_form
from tests.web.pages.test_pages import wait_for_operation

CANCEL_ALL: dict[str, Any] = {"action": "cancel", "scope": "all", "q": "queue:orders"}


async def add_order(number: int = 1) -> str:
    return (await order.dispatch(Order(id=number), delay=3600)).id


async def add_member(batch: Batch, number: int = 1, delay: float = 3600) -> str:
    return (await batch.dispatch(order.options(delay=delay), Order(id=number))).id


async def list_ids(shop: Shop, state: str) -> set[str]:
    return {run.id for run in await shop.runtime.runs.list(state=state, limit=1000)}


async def test_confirmation_leaves_newer_runs(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(previews, "PART_SIZE", 2)
    previewed = {await add_order() for _ in range(3)}
    form = await shop.preview("/runs/bulk", **CANCEL_ALL)
    await add_order()
    page = await wait_for_operation(shop, (await shop.post("/runs/bulk", **form)).headers["location"])
    assert "3 of 3 runs" in page
    assert "Left 1 newer matching run unchanged" in page
    assert await list_ids(shop, "canceled") == previewed


async def test_preview_is_valid_only_for_its_user_action_and_selection(shop: Shop) -> None:
    run_id = await add_order()
    form = await shop.preview("/runs/bulk", **CANCEL_ALL)
    for change in ({"preview": ""}, {"action": "delete"}, {"q": "job:shop"}, {"force": "true"}):
        await shop.post("/runs/bulk", 409, **form | change)
    await open_dashboard(shop.runtime, User(name="dan", role="operator")).post("/runs/bulk", 409, **form)
    assert await list_ids(shop, "scheduled") == {run_id}


async def test_expired_preview_is_refused_and_deleted(
    shop: Shop, runs_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await add_order()
    monkeypatch.setattr(previews, "PREVIEW_LIFETIME", timedelta(seconds=-1))
    response = await shop.post("/runs/bulk", 409, **await shop.preview("/runs/bulk", **CANCEL_ALL))
    assert 'href="/ops/jobs/runs/bulk?action=cancel&q=queue%3Aorders&scope=all"' in unescape(response.text)
    await shop.preview("/runs/bulk", **CANCEL_ALL)
    with closing(sqlite3.connect(runs_url.removeprefix("sqlite:///"))) as connection:
        assert connection.execute("SELECT count(*) FROM actorjobs_previews").fetchone() == (1,)


async def test_heading_shows_the_search_without_storing_its_values(shop: Shop) -> None:
    run_ids = [await add_order(1042), await add_order(), await add_order()]
    location = (await shop.confirm("/runs/bulk", action="cancel", scope="all", q="payload.id:1042")).headers["location"]
    assert "Cancel: runs with payload.id:1042" in (await shop.browser.get(location)).text
    assert "Cancel: runs with payload.id:…" in await wait_for_operation(shop, location.partition("?")[0])
    location = (await shop.confirm("/runs/bulk", action="delete", id=run_ids[1:])).headers["location"]
    assert "Delete: 2 selected runs" in await wait_for_operation(shop, location)


async def test_batch_retry_never_undoes_a_later_cancellation(shop: Shop) -> None:
    async with shop.runtime.batch("import") as batch:
        failing = await add_member(batch, -1, delay=0)
        waiting = await add_member(batch)
    await shop.runtime.runs.wait(failing, 60)
    path = f"/batches/{batch.id}/retry"
    form = await shop.preview(path)
    await shop.runtime.batches.cancel(batch.id)
    assert "was canceled after this retry was previewed" in (await shop.post(path, 409, **form)).text
    assert await list_ids(shop, "canceled") == {failing, waiting}
    assert "This undoes the cancellation" in await shop.text(path)
    await shop.confirm(path)
    assert await list_ids(shop, "scheduled") == {waiting}


async def test_batch_retry_leaves_later_failures(shop: Shop) -> None:
    runs = shop.runtime.runs
    async with shop.runtime.batch("import") as batch:
        first = await add_member(batch, -1, delay=0)
        second = await add_member(batch, -2)
    await runs.wait(first, 60)
    path = f"/batches/{batch.id}/retry"
    form = await shop.preview(path)
    await runs.reschedule(second, datetime.now(UTC))
    await runs.wait(second, 60)
    location = (await shop.post(path, **form)).headers["location"]
    assert "Left 1 newer matching run" in (await shop.browser.get(location)).text
    assert [(await runs.wait(run_id, 60)).attempt for run_id in (first, second)] == [2, 1]


async def test_batch_cancellation_leaves_later_members(shop: Shop) -> None:
    async with shop.runtime.batch("import") as batch:
        async with batch.batch("part") as part:
            nested = await add_member(part)
        member = await add_member(batch)
        path = f"/batches/{batch.id}/cancel"
        assert "Cancel 2 runs?" in await shop.text(path)
        form = await shop.preview(path)
        async with batch.batch("later part") as part:
            await add_member(part)
        await add_member(batch)
    location = (await shop.post(path, **form)).headers["location"]
    assert "Left 2 newer matching runs" in (await shop.browser.get(location)).text
    assert await list_ids(shop, "canceled") == {nested, member}


def open_dashboard(runtime: aj.Runtime, user: User) -> Shop:
    app = Starlette()
    app.mount("/ops/jobs", Dashboard(runtime, authorize=lambda _: user))
    return Shop(runtime, make_browser(app))


async def test_confirmation_on_another_dashboard_during_dispatches(
    postgres_url: str, rabbitmq_server: str, namespace: str
) -> None:
    settings: dict[str, Any] = {"store": postgres_url, "broker": rabbitmq_server, "namespace": namespace}
    user = User(name="ann", role="operator", tenants=["acme"])
    async with aj.Runtime(**settings, jobs=[order]).client() as other, aj.Runtime(**settings, jobs=[order]) as runtime:
        first = open_dashboard(runtime, user)
        second = open_dashboard(other, user)
        dispatched: dict[str, list[str]] = {"acme": [], "globex": []}
        done = asyncio.Event()

        async def dispatch_continuously(tenant: str) -> None:
            while not done.is_set():
                with aj.tenant(tenant), runtime.override():
                    dispatched[tenant].append(await add_order())

        async def wait_for_more_runs() -> None:
            count = len(await runtime.runs.list(tenant="acme", limit=1000))

            async def has_more() -> bool:
                return len(await runtime.runs.list(tenant="acme", limit=1000)) >= count + 5

            await becomes(has_more)

        async with asyncio.TaskGroup() as tasks:
            for tenant in dispatched:
                tasks.create_task(dispatch_continuously(tenant))
            await wait_for_more_runs()
            page = await first.text("/runs/bulk", **CANCEL_ALL)
            await wait_for_more_runs()
            [token] = re.findall(r'name="preview" value="([^"]+)"', page)
            response = await second.post("/runs/bulk", **CANCEL_ALL, preview=token)
            done.set()
        [count] = re.findall(r"Cancel (\d+) runs\?", page)
        result = await wait_for_operation(second, response.headers["location"])
        assert f"{count} of {count} runs" in result
        assert "newer matching runs" in result
        assert await list_ids(first, "canceled") == set(dispatched["acme"][: int(count)])


async def test_form_with_an_error_keeps_its_runs(shop: Shop) -> None:
    previewed = {await add_order()}
    form = find_form(await shop.browser.get("/ops/jobs/runs/bulk", params=CANCEL_ALL), "confirm")
    await add_order()
    failed = await form.submit(shop.browser, rate="2,5")
    assert "Cancel 1 run" in failed.text
    confirmed = await find_form(failed, "confirm").submit(shop.browser, rate="2.5")
    assert "Left 1 newer matching run unchanged" in await wait_for_operation(shop, confirmed.headers["location"])
    assert await list_ids(shop, "canceled") == previewed
