"""Browser tests of dispatch, replay and message forms that fail."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import pytest

import actorjobs as aj
from actorjobs._admin.diagnostics.durable import find_open_entries
from tests.support.waiting import TIMEOUT_SECONDS, becomes
from tests.web.conftest import SECRET, Account, Order, approve, order
from tests.web.forms.test_browser import claims as claims
from tests.web.forms.test_browser import page as page
from tests.web.forms.test_browser import runtime as runtime
from tests.web.forms.test_browser import site as site
from tests.web.test_browser import expect

if TYPE_CHECKING:
    from playwright.async_api import Page

pytestmark = pytest.mark.long


async def test_dispatch_form_keeps_its_values(page: Page, runtime: aj.Runtime, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_arguments: Any) -> None:
        raise aj.errors.InvalidOption("The key is too long.")

    await page.goto("/jobs/shop:order")
    number, email = page.locator('[name="field.id"]'), page.locator('[name="field.email"]')
    await number.fill("five")
    await email.fill("<b>ann</b>")
    await email.press("Enter")
    await expect(number).to_have_accessible_description(re.compile("valid integer"))
    await expect(number).to_be_focused()
    await number.fill("5")
    with monkeypatch.context() as patch:
        patch.setattr("actorjobs.web._pages.jobs.build_envelope_by_name", refuse)
        await number.press("Enter")
        await expect(page.get_by_role("alert")).to_have_text("The key is too long.")
    await email.press("Enter")
    await expect(page).to_have_url(re.compile("/runs/"))
    [run] = await runtime.runs.list()
    assert (run.payload["id"], run.payload["email"]) == (5, "<b>ann</b>")


async def test_edit_survives_a_refused_mask_and_a_conflict(page: Page, runtime: aj.Runtime) -> None:
    run = await order.dispatch(Order(id=-1, accounts=[Account(name="ann", password=SECRET)]))
    await runtime.runs.wait(run.id, TIMEOUT_SECONDS)
    await page.goto(f"/runs/{run.id}/edit")
    number, accounts = page.locator('[name="field.id"]'), page.locator('[name="field.accounts"]')
    shown = await accounts.input_value()
    await accounts.fill(shown.replace("ann", "bob"))
    await number.fill("5")
    await page.get_by_label("Reason").fill("a wrong number")
    await number.press("Enter")
    await expect(accounts).to_have_accessible_description(re.compile("masked secret"))
    assert SECRET not in await page.content()

    await accounts.fill(shown)
    await runtime.runs.replay(run.id)
    await number.press("Enter")
    await expect(page.locator("form > [role=alert]")).to_contain_text("has superseded it")
    await expect(number).to_have_value("5")
    await expect(page.get_by_label("Reason")).to_have_value("a wrong number")


async def test_message_dialog_opens_again_with_its_error(page: Page, runtime: aj.Runtime) -> None:
    run = await approve.dispatch()

    async def is_waiting() -> bool:
        return bool(find_open_entries(await runtime.runs.get(run.id), await runtime.runs.steps(run.id)))

    await becomes(is_waiting)
    await page.goto(f"/runs/{run.id}")
    await page.get_by_role("button", name="Send").click()
    dialog = page.get_by_role("dialog")
    await dialog.get_by_label("Value").fill("{")
    await dialog.get_by_role("button", name="Send").click()
    await expect(dialog.get_by_label("Value")).to_have_attribute("aria-invalid", "true")
    await expect(dialog.get_by_label("Value")).to_have_value("{")
    await dialog.get_by_label("Value").fill("true")
    await expect(dialog.get_by_label("Send as text")).not_to_be_checked()
    await dialog.get_by_role("button", name="Send").click()
    assert (await runtime.runs.wait(run.id, TIMEOUT_SECONDS)).state is aj.RunState.SUCCEEDED
