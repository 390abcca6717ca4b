"""Browser tests of the scripts in payload forms."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from tests.web.conftest import Shop
from tests.web.test_browser import expect
from tests.web.test_browser import page as page
from tests.web.test_browser import site as site

if TYPE_CHECKING:
    from playwright.async_api import Page


async def test_enter_submits_a_one_line_field(page: Page, site: tuple[Shop, str]) -> None:
    await page.goto(f"{site[1]}/jobs/shop:order")
    await page.get_by_label("id", exact=True).fill("5")
    await page.locator('[name="field.bank"]').press_sequentially("first")
    await page.keyboard.press("Shift+Enter")
    await page.locator('[name="field.email"]').fill("ann@example.org")
    await page.keyboard.press("Enter")
    await expect(page).to_have_url(re.compile("/runs/"))
    [run] = await site[0].runtime.runs.list()
    assert (run.payload["email"], run.payload["bank"]) == ("ann@example.org", "first\n")
