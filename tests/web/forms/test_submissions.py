"""Tests for forms that are submitted more than once."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from sqlalchemy import select

import actorjobs as aj
from actorjobs._store.admin.submissions import SubmissionStore
from actorjobs._store.schedules import ScheduleStore
from actorjobs._store.schema.tables import submissions
from actorjobs.errors import StoreUnavailable
from actorjobs.web import Dashboard, User
from actorjobs.web._app import DIRECTORY
from actorjobs.web._forms import submissions as once
from tests.conftest import MakeRuntime
from tests.web.conftest import SECRET, Order, Shop, make_browser, order
from tests.web.forms.support import Form, find_form


async def load_run_now(shop: Shop, **headers: str) -> Form:
    await shop.runtime.schedules.put(aj.Schedule("yearly", job=order, payload=Order(id=1), cron="0 0 1 1 *"))
    return find_form(await shop.browser.get("/ops/jobs/schedules", headers=headers), "run-yearly")


async def count_runs(shop: Shop) -> int:
    return len(await shop.runtime.runs.list())


async def fail_as_unavailable(*_arguments: object, **_options: object) -> None:
    raise StoreUnavailable("The database is down.")


def test_only_the_macro_writes_post_forms() -> None:
    templates = {path.name: path.read_text().lower() for path in DIRECTORY.glob("templates/**/*.html")}
    counts = {name: text.replace('method="get"', "").count("method=") for name, text in templates.items()}
    assert {name: count for name, count in counts.items() if count} == {"macros.html": 1}
    assert [name for name, text in templates.items() if "hx-post" in text] == []


async def test_repeats_get_the_first_result(shop: Shop) -> None:
    form = await load_run_now(shop)
    responses = [*await asyncio.gather(form.submit(shop.browser), form.submit(shop.browser))]
    responses.append(await form.submit(shop.browser))
    [run] = await shop.runtime.runs.list()
    assert [response.headers["location"] for response in responses] == [f"/ops/jobs/runs/{run.id}"] * 3
    assert ["already submitted" in await shop.text(f"/runs/{run.id}") for _ in range(2)] == [True, False]


@pytest.mark.parametrize("headers", [{}, {"hx-request": "true"}])
async def test_separately_loaded_forms_act_twice(shop: Shop, headers: dict[str, str]) -> None:
    await load_run_now(shop)
    pages = await asyncio.gather(*(shop.browser.get("/ops/jobs/schedules", headers=headers) for _ in range(2)))
    for page in pages:
        await find_form(page, "run-yearly").submit(shop.browser)
    assert await count_runs(shop) == 2


async def test_edited_form_is_a_new_submission(shop: Shop) -> None:
    form = find_form(await shop.browser.get("/ops/jobs/queues"), "scale-orders")
    for concurrency in (3, 5):
        await form.submit(shop.browser, concurrency=str(concurrency))
        assert concurrency in [queue.concurrency for queue in await shop.runtime.queues.list()]


async def test_result_is_not_shared_with_another_user(shop: Shop) -> None:
    form = await load_run_now(shop)
    await form.submit(shop.browser)
    shop.as_user("bob")
    assert (await form.submit(shop.browser)).status_code == 403


async def test_aborted_request_still_records_its_result(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    form = await load_run_now(shop)
    has_acted = asyncio.Event()
    is_aborted = asyncio.Event()

    async def wait_for_abort(*_arguments: object, **_options: object) -> None:
        has_acted.set()
        await is_aborted.wait()

    monkeypatch.setattr(ScheduleStore, "record_run", wait_for_abort)
    first = asyncio.create_task(form.submit(shop.browser))
    await has_acted.wait()
    first.cancel()
    await asyncio.wait([first])
    is_aborted.set()
    assert ((await form.submit(shop.browser)).status_code, await count_runs(shop)) == (303, 1)


async def test_outage_before_the_effect_allows_a_retry(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    form = await load_run_now(shop)
    with monkeypatch.context() as patch:
        patch.setattr(ScheduleStore, "envelope", fail_as_unavailable)
        failure = await form.submit(shop.browser)
    retry = find_form(failure, "run-yearly")
    assert (failure.status_code, retry.values) == (503, form.values)
    assert ((await retry.submit(shop.browser)).status_code, await count_runs(shop)) == (303, 1)


async def test_outage_after_the_effect_refuses_a_repeat(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    form = await load_run_now(shop)
    with monkeypatch.context() as patch:
        patch.setattr(ScheduleStore, "record_run", fail_as_unavailable)
        failure = await form.submit(shop.browser)
    repeat = await form.submit(shop.browser)
    assert (failure.status_code, repeat.status_code, await count_runs(shop)) == (503, 409, 1)
    assert all("may have been applied" in page.text for page in (failure, repeat))
    await find_form(failure, "run-yearly").submit(shop.browser)  # The user has read the warning.
    assert await count_runs(shop) == 2


async def test_result_is_recorded_after_an_outage(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    form = await load_run_now(shop)
    record = SubmissionStore.record
    is_down = True

    async def record_unless_down(*arguments: Any) -> None:
        await (fail_as_unavailable if is_down else record)(*arguments)

    monkeypatch.setattr(once, "RETRY_SECONDS", 0.05)
    monkeypatch.setattr(SubmissionStore, "record", record_unless_down)
    first = await form.submit(shop.browser)
    with monkeypatch.context() as patch:
        patch.setattr(once, "MAX_WAIT_SECONDS", -1)
        assert (await form.submit(shop.browser)).status_code == 409
    is_down = False
    repeat = await form.submit(shop.browser)
    assert (repeat.headers["location"], await count_runs(shop)) == (first.headers["location"], 1)


async def test_revealed_secrets_are_not_stored(shop: Shop) -> None:
    run = await shop.finished_run(1)
    browser = make_browser(Dashboard(shop.runtime, authorize=lambda _request: User(name="eve", role="admin")))
    form = find_form(await browser.get(f"/runs/{run.id}"), "do-reveal")
    assert [SECRET in (await form.submit(browser)).text for _ in range(2)] == [True, True]
    async with shop.runtime.store.engine.connect() as connection:
        assert (await connection.execute(select(submissions))).all() == []


async def test_one_of_several_claims_succeeds(every_url: str) -> None:
    async with aj.Runtime(store=every_url).client() as runtime:
        store = runtime.store.submissions
        assert sorted(await asyncio.gather(*(store.claim("a") for _ in range(3)))) == [
            (False, None),
            (False, None),
            (True, None),
        ]
        await store.release("a")
        assert await store.claim("a") == (True, None)
        await store.record("a", "/runs")
        await store.release("a")
        assert await store.claim("a") == (False, "/runs")


async def test_expired_submissions_are_deleted(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    async with make_runtime(clock=clock).client() as runtime:
        for digest in ("old", "recent", "new"):
            await clock.advance(hours=13)
            await runtime.store.submissions.claim(digest)
        async with runtime.store.engine.connect() as connection:
            assert set(await connection.scalars(select(submissions.c.digest))) == {"recent", "new"}
