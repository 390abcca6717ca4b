"""Pages say only what is true now."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator
from types import SimpleNamespace
from typing import Any

import pytest
from starlette.applications import Starlette

import actorjobs as aj
from actorjobs._store.store import Store
from actorjobs.web import Dashboard, User, _cache
from actorjobs.web._cache import MIN_TTL_FACTOR
from actorjobs.web._pages import schedules
from tests.support.waiting import becomes
from tests.web.conftest import Shop, make_browser
from tests.web.pages.test_overview import list_issues


@aj.job("truth:refund", unique=aj.Unique(by=["order"]), retry=aj.Retry(attempts=1))
async def refund(order: int, cents: int = 0) -> None:
    if cents < 0:
        raise ValueError("The amount is negative.")


@aj.job("truth:sync", retry=aj.Retry(attempts=5, backoff=aj.Fixed(3600)))
async def sync(fails: bool) -> None:
    if fails:
        raise ConnectionError("The vendor is down.")


@aj.job("truth:export", limits=aj.Concurrency(2, by="customer"))
async def export(customer: int) -> None:
    await asyncio.Event().wait()


@pytest.fixture
async def site(runs_url: str) -> AsyncGenerator[Shop]:
    runtime = aj.Runtime(store=runs_url, jobs=[refund, sync, export], grace=0)
    app = Starlette()
    app.mount("/ops/jobs", Dashboard(runtime, authorize=lambda _: User(name="ann", role="admin")))
    async with runtime:
        yield Shop(runtime, make_browser(app))


@pytest.mark.slow
async def test_overview_with_slow_queries_never_passes_an_old_result_for_a_current_one(
    site: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the cache's clock moves, by a second per query of the store's time."""
    elapsed = 0.0
    read_time = Store.now

    async def read_slowly(store: Store) -> Any:
        nonlocal elapsed
        elapsed += 1
        return await read_time(store)

    monkeypatch.setattr(_cache, "time", SimpleNamespace(monotonic=lambda: elapsed))
    monkeypatch.setattr(_cache, "MIN_TTL_FACTOR", MIN_TTL_FACTOR)
    monkeypatch.setattr(Store, "now", read_slowly)
    assert list_issues(await site.text("/")) == []
    await site.runtime.runs.wait((await refund.dispatch(1, -1)).id, 60)
    page = await site.text("/")
    assert ("No issues" in page, 'id="as-of"' in page) == (False, True)
    elapsed += 3600
    assert list_issues(await site.text("/")) == ["1 run of truth:refund failed"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("outcomes", "issues"), [([True] * 3, ["Failing job"]), ([True] * 3 + [False], []), ([True], [])]
)
async def test_job_whose_attempts_all_fail_is_an_issue(site: Shop, outcomes: list[bool], issues: list[str]) -> None:
    runs = [await sync.dispatch(fails) for fails in outcomes]

    async def have_ended() -> bool:
        return all([(await run.run()).state in ("retrying", "succeeded") for run in runs])

    await becomes(have_ended)
    assert list_issues(await site.text("/")) == issues


@pytest.mark.slow
async def test_outage_right_after_a_success_is_an_issue(site: Shop) -> None:
    await (await sync.dispatch(False)).result(60)
    await asyncio.sleep(0.01)  # Some clocks are coarse.
    await site.runtime.dispatch_many([sync.envelope(True) for _ in range(12)])

    async def have_failed() -> bool:
        return len(await site.runtime.runs.list(state="retrying")) == 12

    await becomes(have_failed)
    assert list_issues(await site.text("/")) == ["Failing job"]


@pytest.mark.slow
async def test_form_says_that_its_dispatch_was_a_duplicate(site: Shop) -> None:
    await site.runtime.queues.pause("default")
    pages: list[str] = []
    for cents in (1000, 9900):
        response = await site.post("/jobs/truth:refund", **{"field.order": "7", "field.cents": str(cents)})
        pages.append((await site.browser.get(response.headers["location"])).text)
    assert ["Your payload was discarded" in page for page in pages] == [False, True]


async def test_notice_does_not_outlast_the_next_change(site: Shop) -> None:
    noticed = (await site.post("/limits/set", key="tenant=acme")).headers["location"]
    assert "Nothing was changed" in (await site.browser.get(noticed)).text
    assert (await site.post("/limits/resume", key="tenant=acme", back=noticed)).headers[
        "location"
    ] == "/ops/jobs/limits"


async def test_selection_counts_the_states_of_an_alias(site: Shop) -> None:
    await site.runtime.runs.wait((await refund.dispatch(1, -1)).id, 60)
    for order in (2, 3):
        await refund.options(delay=3600).dispatch(order)
    for state, count in {"failed": 1, "waiting": 2, "dead_lettered,scheduled": 3}.items():
        assert f"or all {count} matching" in await site.text("/runs", q=f"state:{state}")


@pytest.mark.slow
async def test_batch_offers_to_retry_what_its_confirmation_lists(site: Shop) -> None:
    async with site.runtime.batch("outer") as outer:
        for part in range(2):
            async with outer.batch("inner") as inner:
                runs = [await inner.dispatch(refund, 3 * part + number, -1) for number in range(3)]
            for run in runs:
                await site.runtime.runs.wait(run.id, 60)

    async def has_failed() -> bool:
        return (await site.runtime.batches.get(outer.id)).failed == 2

    await becomes(has_failed)
    page = await site.text(f"/batches/{outer.id}")
    assert "Retry 6<" in page
    assert not re.search(r"View \d+ run", page)

    async with site.runtime.batch("canceled") as batch:
        run = await batch.dispatch(refund.options(delay=3600), 9)
    await run.cancel()
    assert f"/batches/{batch.id}/retry" not in await site.text(f"/batches/{batch.id}")


async def test_limit_is_not_reached_by_the_total_of_its_values(site: Shop) -> None:
    runs = [await export.dispatch(customer) for customer in range(3)]

    async def are_running() -> bool:
        return all([(await run.run()).state == "running" for run in runs])

    await becomes(are_running)
    assert "none reached" in await site.text("/limits")


async def test_schedules_are_paged_and_exact(site: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedules, "PAGE_SIZE", 2)
    for name in "abc":
        await site.runtime.schedules.put(aj.Schedule(name, job=sync, payload={"fails": False}, every=90))
    pages = [await site.text("/schedules", offset=offset) for offset in ("0", "2")]
    assert [re.findall(r'id="schedule-(\w)"', page) for page in pages] == [["a", "b"], ["c"]]
    assert all("3 schedules" in page and "every 90 s" in page for page in pages)
    assert ["offset=" in page.partition('class="older"')[2].partition("</p>")[0] for page in pages] == [True, False]
