"""The Batches page and the page of a single batch."""

from __future__ import annotations

import html
import re
from collections.abc import AsyncGenerator

import httpx
import pytest

import actorjobs as aj
from actorjobs.web import Dashboard, User
from actorjobs.web._render import charts
from tests.support.waiting import becomes
from tests.web.conftest import make_browser

outages: set[str] = set()


@aj.job("import:row")
async def row(name: str) -> None:
    if name in outages:
        raise aj.Fail("The service is down.")


@aj.job("import:image")
async def image() -> None: ...


@pytest.fixture(params=["runs_url", pytest.param("postgres_url", marks=pytest.mark.long)])
def url(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(request.param))


@pytest.fixture
async def runtime(url: str) -> AsyncGenerator[aj.Runtime]:
    outages.add("bad")
    async with aj.Runtime(store=url, jobs=[row, image], grace=0, policy=aj.TenantIsolation()) as runtime:
        yield runtime


@pytest.fixture
def client(runtime: aj.Runtime) -> httpx.AsyncClient:
    return make_browser(Dashboard(runtime, authorize=lambda request: User(name="ann", role="operator")))


async def read(client: httpx.AsyncClient, path: str) -> str:
    return " ".join(html.unescape((await client.get(path)).raise_for_status().text).split())


async def wait_for_state(runtime: aj.Runtime, batch_id: str, state: str) -> None:
    async def has_state() -> bool:
        return (await runtime.batches.get(batch_id)).state == state

    await becomes(has_state)


async def test_canceled_batch_is_not_shown_as_failed(runtime: aj.Runtime, client: httpx.AsyncClient) -> None:
    async with runtime.batch("import") as batch:
        await batch.dispatch(row.options(delay=3600), "later")
    await runtime.batches.cancel(batch.id)
    await wait_for_state(runtime, batch.id, "failed")
    assert "<span>canceled</span>" in await read(client, "/batches")
    page = await read(client, f"/batches/{batch.id}")
    assert all(text in page for text in ("1 canceled.", "Undo cancellation"))
    assert not any(text in page for text in ("1 failed", "<span>failed", "Cancel remaining", "stay blocked"))
    assert "button primary" not in page
    assert "undoes the cancellation" in await read(client, f"/batches/{batch.id}/retry")


async def test_failed_callback_can_be_retried(runtime: aj.Runtime, client: httpx.AsyncClient) -> None:
    async with runtime.batch("import", then=row.envelope("bad")) as batch:
        await batch.dispatch(row, "good")
    await wait_for_state(runtime, batch.id, "failed")
    page = await read(client, f"/batches/{batch.id}")
    assert all(text in page for text in ("1 callback failed.", "Retry 1", "The service is down."))
    outages.clear()
    [token] = re.findall(r'name="preview" value="([^"]+)"', await read(client, f"/batches/{batch.id}/retry"))
    await client.post(f"/batches/{batch.id}/retry", data={"preview": token})
    await wait_for_state(runtime, batch.id, "succeeded")


async def test_diagram_counts_every_run(
    runtime: aj.Runtime, client: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(charts, "MAX_CELLS", 2)
    async with runtime.batch("import") as batch:
        for name in ["good"] * 7 + ["bad"]:
            await batch.dispatch(row, name)
        await batch.dispatch(image)
    await wait_for_state(runtime, batch.id, "failed")
    page = await read(client, f"/batches/{batch.id}")
    assert re.findall(r">(\d+) . (import:\w+)<", page) == [("8", "import:row"), ("1", "import:image")]
    assert re.search(r'aria-label="7 succeeded, 1 failed"[^>]*><path[^>]*><path class="dead_lettered"', page)


async def test_old_open_batch_is_counted_and_reachable(
    runtime: aj.Runtime, client: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs.web._pages.batches.PAGE_SIZE", 1)
    async with runtime.batch("old") as old:
        await old.dispatch(image.options(delay=3600))
    async with runtime.batch("new") as new:
        await new.dispatch(image)
    await wait_for_state(runtime, new.id, "succeeded")
    first = await read(client, "/batches")
    assert ("1 batch in progress" in first, old.id in first, f"/batches?before={new.id}" in first) == (
        True,
        False,
        True,
    )
    for path in (f"/batches?before={new.id}", "/batches?unfinished=true"):
        page = await read(client, path)
        assert (f"batch-{old.id}" in page, "Next page" in page) == (True, False)
    with aj.tenant("acme"):
        assert "No batches yet" in await read(client, "/batches")


async def test_nested_batches_beyond_the_diagram_are_linked(runtime: aj.Runtime, client: httpx.AsyncClient) -> None:
    async with runtime.batch("outer") as outer:
        for _ in range(6):
            async with outer.batch("inner") as inner:
                await inner.dispatch(image.options(delay=3600))
    assert re.search(rf'parent={outer.id}">2 . more batches', await read(client, f"/batches/{outer.id}"))
    assert (await read(client, f"/batches?parent={outer.id}")).count('<tr id="batch-') == 6
