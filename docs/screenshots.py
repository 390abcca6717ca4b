"""Makes the pictures of the dashboard, from the last hour of a shop: `make screenshots`. Takes three minutes, and needs
chromium."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

from playwright.sync_api import Page, sync_playwright

from tests.conftest import SWITCHES

DIRECTORY = Path(__file__).with_name("images")
SHOP = Path(__file__).with_name("teashop.py")


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as tools:
        shop = subprocess.Popen([sys.executable, SHOP, f"{folder}/shop.db"], stdout=subprocess.PIPE, text=True)
        assert shop.stdout is not None
        address = next(line.split()[-1] for line in shop.stdout if line.startswith("dashboard of"))
        browser = tools.chromium.launch(executable_path="/usr/bin/chromium", args=SWITCHES)
        options = {"timezone_id": "Europe/Berlin", "reduced_motion": "reduce", "color_scheme": "light"}
        page = browser.new_page(viewport={"width": 1440, "height": 900}, **options)
        page.goto(address)
        page.wait_for_timeout(30_000)  # so that workers are busy
        take(page, "dashboard", address)
        take(page, "dashboard-errors", f"{address}errors")
        page.goto(f"{address}runs?q=state:dead_lettered+job:orders")
        take(page, "dashboard-run", page.locator("a.open").first.evaluate("one => one.href"))
        page.goto(f"{address}batches")
        take(page, "dashboard-batch", page.locator("a.open").first.evaluate("one => one.href"))
        phone = browser.new_page(viewport={"width": 390, "height": 844}, is_mobile=True, has_touch=True, **options)
        phone.goto(address)
        take(phone, "dashboard-phone", address)
        browser.close()
        shop.terminate()
        shop.wait(20)


def take(page: Page, name: str, address: str) -> None:
    page.goto(address)
    page.wait_for_timeout(300)
    page.screenshot(path=DIRECTORY / f"{name}.png")


if __name__ == "__main__":
    main()
