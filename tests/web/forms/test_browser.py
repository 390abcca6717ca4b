"""Browser tests for double clicks and failed forms."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Any

import pytest
import uvicorn
from starlette.requests import Request

import actorjobs as aj
from actorjobs._store.admin.submissions import SubmissionStore
from actorjobs.web import Dashboard, User
from tests.conftest import MakeRuntime
from tests.support.waiting import TIMEOUT_SECONDS, until
from tests.web.conftest import Order, approve, order
from tests.web.test_browser import expect

if TYPE_CHECKING:
    from playwright.async_api import Browser, Locator, Page

pytestmark = pytest.mark.long


@pytest.fixture
async def runtime(make_runtime: MakeRuntime) -> AsyncGenerator[aj.Runtime]:
    async with make_runtime(order, approve) as runtime:
        yield runtime


@pytest.fixture
def claims() -> list[object]:
    """Return the claims of a double click. A request for `/arrived` waits for the first."""
    return []


@pytest.fixture
async def site(runtime: aj.Runtime, claims: list[object]) -> AsyncGenerator[str]:
    async def authorize(request: Request) -> User:
        await until(lambda: claims or request.url.path != "/arrived")
        return User(name="ann", role="operator")

    dashboard = Dashboard(runtime, authorize=authorize)
    server = uvicorn.Server(uvicorn.Config(dashboard, port=0, log_level="error", lifespan="off"))
    serving = asyncio.create_task(server.serve())
    await until(lambda: server.started)
    yield f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}"
    dashboard.close_streams()
    server.should_exit = True
    await serving


@pytest.fixture
async def page(browser: Browser, site: str) -> AsyncGenerator[Page]:
    async with await browser.new_context(base_url=site) as context:
        context.set_default_timeout(1000 * TIMEOUT_SECONDS)
        yield await context.new_page()


async def double_click(button: Locator, claims: list[object]) -> None:
    """Click a button again after the first request has arrived, but before it is answered."""
    claim = SubmissionStore.claim
    page = button.page
    loaded = asyncio.Event()
    page.once("load", lambda _page: loaded.set())

    async def claim_when_both_arrived(*arguments: Any) -> tuple[bool, str | None]:
        claims.append(arguments)
        await until(lambda: len(claims) > 1)
        return await claim(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SubmissionStore, "claim", claim_when_both_arrived)
        # Playwright can't wait between two clicks during a navigation, so the page does.
        await button.evaluate("button => { fetch('/arrived').then(() => button.click()); button.click(); }")
        await loaded.wait()
    await expect(page).to_have_url(re.compile(r"/runs/[\w-]+(\?.*)?$"))
    await expect(page.get_by_role("heading", level=1)).to_contain_text("shop:")


async def test_double_click_on_dispatch(page: Page, runtime: aj.Runtime, claims: list[object]) -> None:
    await page.goto("/jobs/shop:order")
    await page.get_by_role("textbox", name=re.compile("^id")).fill("5")
    await double_click(page.get_by_role("button", name="Dispatch"), claims)
    assert len(await runtime.runs.list()) == 1


async def test_double_click_on_run_now(page: Page, runtime: aj.Runtime, claims: list[object]) -> None:
    await runtime.schedules.put(aj.Schedule("yearly", job=order, payload=Order(id=1), cron="0 0 1 1 *"))
    await page.goto("/schedules")
    token = page.locator("#run-yearly [name=_submission]")
    before = await token.input_value()
    await runtime.schedules.pause("yearly")
    await page.evaluate("refresh()")
    await expect(page.get_by_role("heading", level=1)).to_contain_text("1 of 1", timeout=1000 * TIMEOUT_SECONDS)
    assert await token.input_value() == before
    await page.get_by_role("button", name="Run yearly now").click()
    await double_click(page.get_by_role("button", name="Run now"), claims)
    assert len(await runtime.runs.list()) == 1


async def test_double_click_on_send(page: Page, runtime: aj.Runtime, claims: list[object]) -> None:
    handle = await runtime.dispatch(approve)
    await page.goto(f"/runs/{handle.id}")
    await page.get_by_role("button", name='Send "approval"').click()
    await page.get_by_role("dialog").get_by_role("textbox").fill("true")
    await double_click(page.get_by_role("button", name="Send", exact=True), claims)
    assert len(await runtime.runs.messages(handle.id)) == 1


async def test_double_click_on_edit_and_replay(page: Page, runtime: aj.Runtime, claims: list[object]) -> None:
    handle = await runtime.dispatch(order, Order(id=-1))
    await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)
    await page.goto(f"/runs/{handle.id}/edit")
    await page.get_by_role("textbox", name=re.compile("^id")).fill("5")
    await double_click(page.get_by_role("button", name="Replay"), claims)
    assert len(await runtime.runs.list()) == 2


async def test_failed_dialog_stays_open_without_javascript(browser: Browser, site: str, runtime: aj.Runtime) -> None:
    handle = await runtime.dispatch(order, Order(id=1), delay=3600)
    async with await browser.new_context(java_script_enabled=False) as context:
        page = await context.new_page()
        await page.goto(f"{site}/runs/{handle.id}")
        await page.get_by_role("button", name="Reschedule", exact=True).click()
        field = page.get_by_role("textbox", name="Run at")
        await field.fill("soon")
        await field.press("Enter")
        await expect(field).to_have_accessible_description(re.compile("got 'soon'"))
        await expect(field).to_have_value("soon")
        await expect(field).to_be_focused()
        await field.fill("now")
        await field.press("Enter")
        assert (await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)).state == "succeeded"
