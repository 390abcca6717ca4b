"""Use the support agent example through HTTP and in a browser."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest

from tests.integrations.serving import serving
from tests.support import ROOT
from tests.support.waiting import TIMEOUT_SECONDS

COMMAND = ["-m", "support_agent.web"]
VARIABLES = {"MODEL": "test", "PYTHONPATH": f"{ROOT}{os.pathsep}{ROOT / 'examples'}"}

pytestmark = pytest.mark.long


async def test_approval_and_stream_survive_a_restart(tmp_path: Path) -> None:
    async with serving(COMMAND, tmp_path, VARIABLES) as server:
        run = (await server.http.post("/questions", json={"question": "Refund me."})).json()
        async with server.http.stream("GET", f"/answers/{run}") as response:
            async for line in response.aiter_lines():
                if line.startswith("data:"):
                    break
    question = json.loads(line[5:])["value"]
    async with serving(COMMAND, tmp_path, VARIABLES) as server:
        await server.http.post(f"/approvals/{question['token']}", json=dict.fromkeys(question["calls"], True))
        response = await server.http.get(f"/answers/{run}", headers={"last-event-id": "1"})
    *entries, state = [json.loads(line[5:]) for line in response.text.splitlines() if line.startswith("data:")]
    assert ("".join(entry["value"] for entry in entries), state) == ('{"refund":"Refunded order 0."}', "succeeded")


async def test_page_asks_before_it_refunds(browser: Any, tmp_path: Path) -> None:
    async with serving(COMMAND, tmp_path, VARIABLES) as server, await browser.new_page() as page:
        page.set_default_timeout(1000 * TIMEOUT_SECONDS)
        await page.goto(str(server.http.base_url))
        page.once("dialog", lambda dialog: dialog.accept())  # Playwright dismisses the second dialog.
        for expected in ("Refunded order 0.", "denied"):
            await page.reload()
            await page.get_by_role("button").click()
            await page.get_by_text("Run state: succeeded").wait_for()
            assert expected in await page.inner_text("main")
