"""Tests that no page cuts off a list without a way to the rest."""

from __future__ import annotations

import re

import pytest

import actorjobs as aj
from actorjobs._store.records import WorkerMetadata
from actorjobs.web import Dashboard, User
from tests.store.conformance.search import create_failed_run, failure
from tests.store.conformance.support import envelope, insert_runs, take
from tests.support.actor_status import register_workers
from tests.support.waiting import becomes
from tests.web.conftest import Shop, make_browser
from tests.web.pages.test_workers import client, read_text

__all__ = ["client"]


@aj.job("poll:collect")
async def collect(ctx: aj.DurableContext) -> None:
    for number in range(3):
        await ctx.step(f"prepare-{number}", int)
    await ctx.gather(*(ctx.wait_for(f"vote-{number}", bool) for number in range(12)))


@pytest.mark.slow_variants
@pytest.mark.parametrize(("user", "total"), [("ann", 4), ("cat", 3)])
async def test_error_groups_are_paged(shop: Shop, monkeypatch: pytest.MonkeyPatch, user: str, total: int) -> None:
    monkeypatch.setattr("actorjobs._store.admin.error_groups.MAX_GROUPS", 2)
    for name, tenant in {"A": "acme", "B": "acme", "C": "acme", "D": "globex"}.items():
        await create_failed_run(shop.runtime.store, failure("refused", name=name), tenant=tenant)
    shop.as_user(user)
    first = await shop.text("/errors")
    last = await shop.text("/errors", offset="2")
    assert "/errors?offset=2" in first
    assert "Next page" not in last
    for page in (first, last, await shop.text("/errors", offset="9")):
        assert f"{total} error groups" in page
    shown = re.findall(r'id="group-(\w+)"', first + last)
    assert len(set(shown)) == total

    response = await shop.browser.get("/ops/jobs/api/v1/errors")
    rest = await shop.browser.get(response.links["next"]["url"])
    assert [group["id"] for group in response.json() + rest.json()] == shown
    assert "link" not in rest.headers


async def test_every_busy_slot_is_counted(client: aj.Runtime, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs.web._pages.workers.MAX_PAGE_SIZE", 2)
    await register_workers(client.store, busy=WorkerMetadata(queues={"mail": 8}))
    await insert_runs(client.store, *(envelope(queue="mail") for _ in range(5)))
    await take(client.store, "busy", queue="mail")
    assert "5 of 8" in await read_text(client, "/workers")


@pytest.mark.slow
async def test_run_page_links_to_all_steps_and_forms(runs_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs.web._pages.runs.MAX_SHOWN_RECORDS", 2)
    async with aj.Runtime(store=runs_url, jobs=[collect], grace=0) as runtime:
        handle = await runtime.dispatch(collect)

        async def is_waiting() -> bool:
            return len(await runtime.runs.steps(handle.id)) >= 15

        await becomes(is_waiting)
        browser = make_browser(Dashboard(runtime, authorize=lambda _: User(name="ann", role="operator")))
        page = (await browser.get(f"/runs/{handle.id}")).text
        assert "Show 2 more awaited messages" in page
        assert "Show 13 more steps" in page
        [url] = set(re.findall(r'href="([^"]+show=all)"', page))
        page = (await browser.get(url)).text
    assert len(set(re.findall(r'popovertarget="(send-[^"]+)"', page))) == 12
    assert "prepare-0" in page
    assert "more step" not in page


@pytest.mark.parametrize("tenants", [12, 13])
async def test_filter_menu_says_how_to_choose_other_values(client: aj.Runtime, tenants: int) -> None:
    await insert_runs(client.store, *(envelope(tenant=f"t{number}") for number in range(tenants)))
    assert ("search for tenant:NAME" in await read_text(client, "/runs")) == (tenants > 12)


@pytest.mark.slow
async def test_doctor_does_not_count_a_stopping_worker(client: aj.Runtime) -> None:
    await register_workers(client.store, leaving=WorkerMetadata(queues={"mail": 2}))
    await insert_runs(client.store, envelope(queue="mail"))
    message = "no active worker is consuming"
    assert not any(message in finding.message for finding in await client.diagnose())
    await client.store.workers.heartbeat("leaving", is_draining=True)
    assert any(message in finding.message for finding in await client.diagnose())


@pytest.mark.slow_variants
@pytest.mark.parametrize(("failures", "rest"), [(15, []), (30, ["10"])])
async def test_operation_links_its_stored_failures(shop: Shop, failures: int, rest: list[str]) -> None:
    operations = shop.runtime.store.operations
    operation_id = await operations.begin("retry", "all runs")
    failed = [(envelope().id, "It is obsolete.") for _ in range(failures)]
    total = failures + 5
    await operations.finish(operation_id, runs=3, skipped=2, processed=total, total=total, failed=failed)
    page = await shop.text(f"/operations/{operation_id}")
    assert all(f"/runs/{run_id}" in page for run_id, _ in failed[:20])
    assert re.findall(r"and (\d+) more", page) == rest
