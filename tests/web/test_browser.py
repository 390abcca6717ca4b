"""Browser tests with a real worker, driven by mouse, touch and keyboard.

The `page` fixture fails on any external request or console error.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import httpx
import pytest
import uvicorn

import actorjobs as aj
from actorjobs.web import Dashboard
from actorjobs.web._auth.permissions import local_user
from tests.store.conformance.support import envelope
from tests.support.actor_status import FAILING, HEALTHY, register_workers
from tests.support.waiting import TIMEOUT_SECONDS
from tests.web.conftest import Order, Shop, order, slow

if TYPE_CHECKING:
    from playwright.async_api import Browser, Page, Route


def expect(actual: Any) -> Any:
    """Call Playwright's `expect`. The default tier collects this module without Playwright."""
    from playwright import async_api

    return async_api.expect(actual)


@pytest.fixture
async def site(tmp_path: Path) -> AsyncGenerator[tuple[Shop, str]]:
    """Yield a runtime and the URL of its dashboard."""
    runtime = aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db", jobs=[order, slow], grace=0)
    dashboard = Dashboard(runtime, authorize=local_user)
    config = uvicorn.Config(dashboard, port=0, log_level="error", lifespan="off", timeout_graceful_shutdown=1)
    server = uvicorn.Server(config)
    async with runtime, httpx.AsyncClient(timeout=TIMEOUT_SECONDS) as client:
        serving = asyncio.create_task(server.serve())
        while not server.started:
            await asyncio.sleep(0.01)
        port = server.servers[0].sockets[0].getsockname()[1]
        yield Shop(runtime, client), f"http://127.0.0.1:{port}"
        server.should_exit = True
        await serving


@pytest.fixture
async def page(browser: Browser, site: tuple[Shop, str]) -> AsyncGenerator[Page]:
    context = await browser.new_context()
    page = await context.new_page()
    page.set_default_timeout(1000 * TIMEOUT_SECONDS)
    errors: list[str] = []
    page.on("console", lambda message: errors.append(message.text) if message.type in ("error", "warning") else None)
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on(
        "request", lambda request: None if request.url.startswith((site[1], "data:")) else errors.append(request.url)
    )
    await page.goto(site[1])
    yield page
    assert errors == []
    await context.close()


async def test_dead_letter_is_found_edited_and_replayed(page: Page, site: tuple[Shop, str]) -> None:
    failed = await site[0].finished_run(-5)
    await page.get_by_role("searchbox").fill("state:dead_lettered payload.id:-5")
    await page.keyboard.press("Enter")
    await expect(page.locator(f"#row-{failed.id} .run-note")).to_be_in_viewport(ratio=1)  # It is not clipped.
    await page.locator(f"#row-{failed.id} .open").click()
    await expect(page.get_by_role("heading", level=1)).to_contain_text("shop:order")
    await expect(page.get_by_role("heading", name="ValueError")).to_be_visible()
    await page.get_by_role("link", name="Edit and replay").click()
    await page.get_by_role("textbox", name=re.compile("^id")).fill("5")
    await page.get_by_label("Reason").fill("a wrong number")
    await page.get_by_role("button", name="Replay").click()
    heading = page.get_by_role("heading", level=1)
    await expect(heading).to_contain_text("succeeded", timeout=60_000)  # The page updates live.
    await expect(page.get_by_text("Replay of")).to_be_visible()
    icons = await page.locator(".links .icon").evaluate_all(
        "icons => icons.map(icon => icon.getBoundingClientRect().left)"
    )
    assert (len(icons), len(set(icons))) == (2, 1)  # They are stacked vertically.


@pytest.mark.long
async def test_search_shortcut_finds_a_run_from_the_overview(page: Page, site: tuple[Shop, str]) -> None:
    runs = [await site[0].finished_run(number) for number in (1042, 1043)]
    await page.keyboard.press("/")
    await page.keyboard.type("order 1042")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("heading", level=1)).to_have_text("1 run matching order and 1042")
    await expect(page.locator(f"#row-{runs[0].id}")).to_contain_text("succeeded")


@pytest.mark.long
async def test_failed_runs_are_retried_on_a_phone(browser: Browser, site: tuple[Shop, str]) -> None:
    for number in (-1, -2, -3):
        await site[0].finished_run(number, tenant="acme")
    context = await browser.new_context(viewport={"width": 390, "height": 844}, is_mobile=True, has_touch=True)
    page = await context.new_page()
    page.set_default_timeout(1000 * TIMEOUT_SECONDS)
    await page.goto(site[1])
    await page.get_by_role("link", name="Retry 3 runs").tap()
    await page.get_by_role("button", name="Retry 3 runs").tap()
    await expect(page.get_by_role("status")).to_contain_text("Done: 3 of 3 runs", timeout=60_000)
    await context.close()


@pytest.mark.long
async def test_ready_runs_are_labeled_ready_on_a_phone(browser: Browser, site: tuple[Shop, str]) -> None:
    """The table's header is hidden, so the label comes from the style sheet."""
    async with await browser.new_page(viewport={"width": 390, "height": 844}) as page:
        await page.goto(site[1])
        label = await page.locator(".queues td.waiting").first.evaluate("td => getComputedStyle(td, '::after').content")
    assert label == '" ready"'


@pytest.mark.long
async def test_sign_in_form_is_centered_on_a_phone(browser: Browser, shop: Shop) -> None:
    del shop.browser.headers["authorization"]
    async with await browser.new_page(viewport={"width": 390, "height": 844}) as page:
        await page.set_content(await shop.text("/", 401))
        await page.add_style_tag(content=await shop.text("/static/app.css"))
        box = await page.get_by_role("button", name="Sign in").bounding_box()
    assert box is not None
    assert box["x"] + box["width"] / 2 == pytest.approx(390 / 2, abs=1)


@pytest.mark.long
async def test_queue_is_paused_and_resumed(page: Page, site: tuple[Shop, str]) -> None:
    await page.get_by_role("button", name="Pause orders").click()
    dialog = page.get_by_role("dialog", name="Pause orders?")
    await dialog.get_by_label("Reason").fill("the bank is closed")
    await dialog.get_by_role("button", name="Pause orders").click()
    await expect(page.locator("#queue-orders")).to_contain_text("paused")
    await expect(page.get_by_label("Issues that need attention")).to_contain_text("the bank is closed")
    await page.get_by_role("button", name="Resume orders").first.click()
    await page.get_by_role("dialog").get_by_role("button", name="Resume orders").click()
    await expect(page.locator("#queue-orders")).not_to_contain_text("paused")


@pytest.mark.long
async def test_pages_update_live_until_live_updates_are_disabled(page: Page, site: tuple[Shop, str]) -> None:
    await page.goto(f"{site[1]}/runs")
    run = await order.dispatch(Order(id=1))
    row = page.locator(f"#row-{run.id}")
    await expect(row).to_contain_text("succeeded", timeout=60_000)
    await row.get_by_role("checkbox").check()
    await order.dispatch(Order(id=2))
    await asyncio.sleep(4)
    await expect(page.locator("tbody tr")).to_have_count(1)  # Updates pause while a row is selected.
    await expect(page.locator("#live")).to_have_text("Paused")
    await row.get_by_role("checkbox").uncheck()
    await expect(page.locator("tbody tr")).to_have_count(2, timeout=60_000)
    await page.get_by_role("button", name="Live").click()
    await page.reload()
    await expect(page.get_by_role("button", name="Live")).to_have_attribute("aria-pressed", "false")
    await order.dispatch(Order(id=3))
    await asyncio.sleep(4)
    await expect(page.locator("tbody tr")).to_have_count(2)


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        (None, r"Disconnected since \d\d:\d\d$"),
        ((502, "Bad gateway"), r"Disconnected since \d\d:\d\d$"),
        ((401, "<main id=main>Sign in</main>"), "Sign in again"),
        ((200, "<p>The sign-in page of a proxy</p>"), "Sign in again"),
    ],
)
@pytest.mark.long
async def test_page_reports_a_failed_refresh(
    browser: Browser, site: tuple[Shop, str], response: tuple[int, str] | None, expected: str
) -> None:
    """The page keeps its content and resumes updating once requests succeed."""
    context = await browser.new_context()
    page = await context.new_page()
    page.set_default_timeout(1000 * TIMEOUT_SECONDS)
    await page.goto(site[1])

    async def fail_request(route: Route) -> None:
        if response is None:
            await route.abort()
        else:
            await route.fulfill(status=response[0], body=response[1], content_type="text/html")

    is_refresh = re.compile(f"^{re.escape(site[1])}/$")
    await page.route(is_refresh, fail_request)
    await order.dispatch(Order(id=1))
    await expect(page.locator("#connection-status")).to_contain_text(re.compile(expected), timeout=60_000)
    await expect(page.locator("h1")).to_have_text("Status unknown", use_inner_text=True)
    await page.unroute(is_refresh)
    await order.dispatch(Order(id=2))
    await expect(page.locator("#connection-status")).to_be_empty(timeout=60_000)
    await context.close()


@pytest.mark.long
async def test_bulk_cancel_works_with_the_keyboard_alone(page: Page, site: tuple[Shop, str]) -> None:
    waiting = [await order.dispatch(Order(id=number), delay=3600) for number in (1, 2)]
    await page.goto(f"{site[1]}/runs")
    await page.keyboard.press("/")
    await page.keyboard.type("state:scheduled")
    await page.keyboard.press("Enter")
    await page.wait_for_url("**/runs?q=state*")
    for key in ("j", "x", "j", "x"):
        await page.keyboard.press(key)
    summary = page.locator(".picked p")
    await expect(summary).to_have_text("2 selected or all 2 matching")
    assert await summary.evaluate("element => element.getClientRects()[0].height") < 32  # It fits on one line.
    await page.keyboard.press("c")
    await page.get_by_role("button", name="Cancel 2 runs").press("Enter")
    await expect(page.get_by_role("status")).to_contain_text("Done: 2 of 2 runs", timeout=60_000)
    assert [(await run.run()).state for run in waiting] == [aj.RunState.CANCELED] * 2
    await page.keyboard.press("?")
    await expect(page.get_by_role("dialog")).to_be_visible()
    await page.keyboard.press("Escape")


@pytest.mark.long
async def test_id_can_be_copied_without_https(page: Page, site: tuple[Shop, str]) -> None:
    run = await site[0].finished_run(1)
    await page.add_init_script("Object.defineProperty(Navigator.prototype, 'clipboard', { value: undefined })")
    await page.goto(f"{site[1]}/runs/{run.id}")
    await page.get_by_role("button", name="Copy ID").click()
    await page.get_by_role("searchbox").focus()
    await page.keyboard.press("Control+V")
    await expect(page.get_by_role("searchbox")).to_have_value(run.id)


@pytest.mark.long
async def test_long_names_and_messages_do_not_widen_pages(browser: Browser, site: tuple[Shop, str]) -> None:
    @aj.job("j" * 128, queue="orders", retry=aj.Retry(attempts=1))
    async def long() -> None:
        raise ValueError("x" * 2000)

    runtime = aj.Runtime(store=site[0].runtime.store.url, jobs=[long], grace=0)
    async with runtime:
        run = await long.dispatch()
        await runtime.runs.wait(run.id, 60)
    for width in (1280, 320):
        page = await browser.new_page(viewport={"width": width, "height": 700})
        page.set_default_timeout(1000 * TIMEOUT_SECONDS)
        for path in ("/", "/errors", "/runs", f"/runs?q=job:{long.name}", f"/runs/{run.id}"):
            await page.goto(site[1] + path)
            assert await page.evaluate("document.documentElement.scrollWidth") <= width, path
        await page.close()


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.long
async def test_pages_pass_accessibility_checks(browser: Browser, site: tuple[Shop, str], scheme: Any) -> None:
    """Check both themes at 1280 and 320 pixels (400% zoom), with no horizontal scrolling."""
    from axe_playwright_python.async_playwright import Axe

    failed = await site[0].finished_run(-1)
    async with site[0].runtime.batch("letters") as batch:
        await batch.dispatch(order, Order(id=-2))
    await site[0].runtime.queues.pause("slow", reason="a test")
    await slow.dispatch()
    await order.dispatch(Order(id=3), delay=3600)
    await register_workers(site[0].runtime.store, failing=FAILING, dead=HEALTHY)
    workers = site[0].runtime.store.workers
    await workers.declare_dead([worker for worker in await workers.list() if worker.id == "dead"])
    await site[0].runtime.schedules.put(aj.Schedule("orders:daily", job=order, payload=Order(id=8), cron="0 7 * * *"))
    [group, *_] = await site[0].runtime.errors.list()
    run = f"/runs/{failed.id}"
    paths = ["/", "/runs", "/runs?q=order", run, f"{run}/edit", "/errors", f"/errors/{group.id}", "/queues", "/workers"]
    paths += ["/tenants", "/limits"]
    paths += ["/jobs", "/jobs/shop:order", "/schedules", "/batches", f"/batches/{batch.id}", "/audit"]
    paths += [f"/runs/bulk?action=retry&id={failed.id}", "/runs?q=since:never", "/runs?q=state:dead_lettered"]
    for width in (1280, 320):
        context = await browser.new_context(color_scheme=scheme, viewport={"width": width, "height": 700})
        page = await context.new_page()
        page.set_default_timeout(1000 * TIMEOUT_SECONDS)
        for path in paths:
            await page.goto(site[1] + path)
            results = await Axe().run(page)
            assert results.violations_count == 0, f"{path} at {width}: {results.generate_report()}"
            assert await page.evaluate("document.documentElement.scrollWidth") <= width, path
        await context.close()


@pytest.mark.long
async def test_long_names_fit_the_table_of_child_runs(page: Page, site: tuple[Shop, str]) -> None:
    parent = await site[0].finished_run(1)
    job = "shop.webhook.transport.asynchronous.transport.send_webhook_request"
    await site[0].runtime.store.dispatches.insert([envelope(job=job, parent=parent.id, tenant="0" * 36)])
    await page.goto(f"{site[1]}/runs/{parent.id}")
    for width in (1280, 1440, 1920):
        await page.set_viewport_size({"width": width, "height": 900})
        assert await page.locator(".runs").evaluate("table => table.offsetWidth <= table.parentElement.clientWidth")
        cell = await page.locator("td.job").evaluate("cell => cell.getBoundingClientRect().right")
        assert await page.locator("td.job a").evaluate("link => link.getBoundingClientRect().right") <= cell


async def test_chart_labels_do_not_overlap(page: Page, site: tuple[Shop, str]) -> None:
    for _ in range(2):
        await site[0].runtime.queues.pause("orders")
        await site[0].runtime.queues.resume("orders")
    await page.reload()
    labels = page.locator(".hour .event")
    await expect(labels).to_have_text(["code paused orders", "code resumed orders"] * 2, timeout=60_000)
    spans = await labels.evaluate_all("labels => labels.map(l => l.getBBox()).map(b => [b.y, b.y + b.height])")
    assert all(bottom <= top for (_, bottom), (top, _) in pairwise(spans))


@pytest.mark.long
async def test_typed_text_survives_live_updates(page: Page, site: tuple[Shop, str]) -> None:
    await page.goto(f"{site[1]}/queues")
    indicator = page.locator("#live")
    await page.get_by_role("button", name="Pause orders").click()
    await page.get_by_role("dialog").get_by_label("Reason").fill("the bank")
    await expect(indicator).to_have_text("Paused")
    await page.keyboard.press("Escape")
    await page.get_by_label("Concurrency of slow").fill("7")
    await expect(indicator).to_have_text("Live")
    read_fields = "forms => forms.map(form => [...new FormData(form)])"
    forms = page.locator("#pause-orders form, #settings-slow form")
    fields = await forms.evaluate_all(read_fields)
    await site[0].runtime.store.dispatches.insert([envelope(queue="archive")])  # Its row comes first.
    await expect(page.locator("#queue-archive")).to_be_visible(timeout=60_000)
    assert await forms.evaluate_all(read_fields) == fields
    await expect(page.get_by_label("Concurrency of slow")).to_be_focused()
    await expect(page.get_by_label("Concurrency of orders")).to_have_value("")


@pytest.mark.long
async def test_page_with_a_form_is_not_live(page: Page, site: tuple[Shop, str]) -> None:
    await page.goto(f"{site[1]}/jobs/shop:order")
    await expect(page.locator("#live")).to_have_text("Not live")


@pytest.mark.long
async def test_open_pages_report_a_recovered_group_and_a_deleted_run(browser: Browser, site: tuple[Shop, str]) -> None:
    failed = await site[0].finished_run(-1)
    [group] = await site[0].runtime.errors.list()
    async with await browser.new_page() as group_page, await browser.new_page() as run_page:
        await group_page.goto(f"{site[1]}/errors/{group.id}")
        await run_page.goto(f"{site[1]}/runs/{failed.id}")
        await site[0].runtime.runs.delete(failed.id)
        await expect(group_page.locator("h1")).to_have_text("No failing runs", timeout=60_000)
        await expect(group_page.locator("#live")).to_have_text("Live")
        await expect(run_page.locator("#connection-status")).to_have_text("This no longer exists", timeout=60_000)
        await expect(run_page.locator("#live")).to_have_text("Not live")


@pytest.mark.parametrize("path", ["/", "/jobs/shop:order"])
@pytest.mark.long
async def test_first_visit_shows_local_times(browser: Browser, site: tuple[Shop, str], path: str) -> None:
    async with await browser.new_context(timezone_id="Asia/Tokyo") as context:
        await context.add_cookies([{"name": "actorjobs_live", "value": "off", "url": site[1]}])
        page = await context.new_page()
        await page.goto(site[1] + path, wait_until="commit")
        await expect(page.locator(".foot")).to_contain_text("Times are in Asia/Tokyo")


@pytest.mark.long
async def test_long_names_and_reasons_leave_the_controls_of_schedules_visible(
    page: Page, site: tuple[Shop, str]
) -> None:
    schedules = site[0].runtime.schedules
    await schedules.put(aj.Schedule("n" * 100, job=order, payload=Order(id=1), cron="0 7 * * *"))
    await schedules.pause("n" * 100, reason="The bank is closed. " * 20)
    await page.goto(f"{site[1]}/schedules")
    for width in (1280, 1000, 320):
        await page.set_viewport_size({"width": width, "height": 1200})
        await expect(page.get_by_role("button", name="Resume")).to_be_in_viewport(ratio=1)


@pytest.mark.long
async def test_labels_precede_their_values_on_a_phone(browser: Browser, site: tuple[Shop, str]) -> None:
    async with await browser.new_page(viewport={"width": 390, "height": 844}) as page:
        await page.goto(f"{site[1]}/queues")
        cell = page.locator("#settings-orders td:has(form)")
        assert await cell.evaluate("td => getComputedStyle(td, '::before').content") == '"concurrency per worker: "'


async def test_escape_closes_a_dialog_from_its_button(page: Page, site: tuple[Shop, str]) -> None:
    _, url = site
    await page.goto(f"{url}/runs/{(await slow.options(delay=3600).dispatch()).id}")
    await page.get_by_role("button", name="Cancel").first.click()
    await expect(page.locator("#do-cancel")).to_be_visible()
    await page.keyboard.press("Escape")
    await expect(page.locator("#do-cancel")).to_be_hidden()
