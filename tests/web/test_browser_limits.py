"""The Limits and Tenants pages in a browser."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.web.conftest import Shop
from tests.web.test_browser import expect, site

if TYPE_CHECKING:
    from playwright.async_api import Browser

__all__ = ["site"]


async def test_misspelled_cap_is_corrected_resumed_and_removed(browser: Browser, site: tuple[Shop, str]) -> None:
    limits = site[0].runtime.limits
    async with await browser.new_context() as context:
        page = await context.new_page()
        await page.goto(f"{site[1]}/limits")
        await page.get_by_label("Key", exact=True).fill("queue=odrers")
        await page.get_by_label("Concurrency").fill("2")
        await page.keyboard.press("Enter")
        await expect(page.locator("#set-limit-key-error")).to_contain_text("Did you mean 'orders'?")
        await page.get_by_label("Key", exact=True).fill("queue=orders ")
        await page.keyboard.press("Enter")
        await expect(page.locator("tbody tr")).to_contain_text("2 concurrent")

        await limits.pause("queue=orders")
        await page.get_by_role("button", name="Resume queue=orders").click()
        await page.get_by_role("button", name="Resume", exact=True).click()
        await expect(page.get_by_role("heading", level=1)).to_have_text("1 limit, none reached")
        await page.get_by_role("button", name="Remove cap of queue=orders").click()
        await page.get_by_role("button", name="Remove cap", exact=True).click()
        await expect(page.get_by_role("heading", level=1)).to_have_text("No limits yet")
