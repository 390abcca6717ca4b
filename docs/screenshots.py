"""Take the dashboard screenshots: `nox -s screenshots`.

The data comes from teashop.py. This takes three minutes and requires Chromium.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

from playwright.sync_api import Page, sync_playwright

from tests.conftest import SWITCHES

DIRECTORY = Path(__file__).with_name("images")
SHOP = Path(__file__).with_name("teashop.py")
MAX_LOADS = 50


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, sync_playwright() as playwright:
        shop = subprocess.Popen([sys.executable, SHOP, f"{directory}/shop.db"], stdout=subprocess.PIPE, text=True)
        assert shop.stdout is not None
        url = next(line.split()[-1] for line in shop.stdout if line.startswith("Dashboard for"))
        browser = playwright.chromium.launch(executable_path="/usr/bin/chromium", args=SWITCHES)
        options = {"timezone_id": "Europe/Berlin", "reduced_motion": "reduce", "color_scheme": "light"}
        page = browser.new_page(viewport={"width": 1440, "height": 900}, **options)
        page.goto(url)
        page.wait_for_timeout(30_000)  # Let the workers get busy.
        capture(page, "dashboard", url)
        capture(page, "dashboard-errors", f"{url}errors")
        page.goto(f"{url}runs?q=state:dead_lettered+job:orders")
        capture(page, "dashboard-run", page.locator("a.open").first.evaluate("link => link.href"))
        page.goto(f"{url}batches")
        capture(page, "dashboard-batch", page.locator("a.open").first.evaluate("link => link.href"))
        browser.close()
        shop.kill()  # A graceful shutdown would wait for the long-running imports.
        shop.wait()


def capture(page: Page, name: str, url: str) -> None:
    for _ in range(MAX_LOADS):
        page.goto(url)
        page.wait_for_timeout(300)
        if not page.locator("#as-of").count():  # On a busy machine, the page says that its data is delayed.
            page.screenshot(path=DIRECTORY / f"{name}.png")
            return
    raise TimeoutError(f"{url} still shows delayed data. Try again on an idle machine.")


if __name__ == "__main__":
    main()
