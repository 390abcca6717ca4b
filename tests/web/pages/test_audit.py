"""Tests for the audit log's page and endpoint."""

from __future__ import annotations

import json
import re
from html import unescape

import pytest

import actorjobs as aj
from tests.web.conftest import MARKUP, Order, Shop, order


async def test_paging_keeps_the_filter(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs.web._pages.audit.PAGE_SIZE", 1)
    for name, action, target in [
        ("bob", "refund", "order 1"),
        ("eve", "refund", "order 2"),
        ("bob", "ship", "order 3"),
        ("bob", "refund", "invoice 4"),
        ("bob", "refund", "order 5"),
    ]:
        with aj.acting_as(name):
            await shop.runtime.audit.record(action, target)
    filters = {"principal": "bob ", "action": "refund", "target": "Order"}
    first = await shop.text("/audit", 200, **filters)
    [older] = re.findall(r'rel="next" href="([^"]+)"', first)
    second = (await shop.browser.get(unescape(older))).text
    assert [re.findall(r"(?:order|invoice) \d", page) for page in (first, second)] == [["order 5"], ["order 1"]]
    assert "Older entries" not in second
    page = json.loads(await shop.text("/api/v1/audit", 200, **filters))
    page = json.loads(await shop.text("/api/v1/audit", 200, cursor=page["cursor"], **filters))
    assert ([entry["target"] for entry in page["entries"]], page["cursor"]) == (["order 1"], None)


@pytest.mark.slow
async def test_targets_link_to_their_pages(shop: Shop) -> None:
    run = await order.dispatch(Order(id=1), delay=60)
    await run.cancel()
    await shop.runtime.queues.pause("slow")
    await shop.runtime.audit.record("check", f"batch {run.id} {MARKUP}")
    page = await shop.text("/audit")
    assert f'run <a href="/ops/jobs/runs/{run.id}">{run.id}</a> of shop:order' in page
    assert f'batch <a href="/ops/jobs/batches/{run.id}">' in page
    assert '<a href="/ops/jobs/queues">queue slow</a>' in page
    assert MARKUP not in page


@pytest.mark.parametrize("name", ["bob", "cat"])
async def test_endpoint_requires_the_permission_and_no_scope(shop: Shop, name: str) -> None:
    shop.as_user(name)
    await shop.text("/api/v1/audit", 403)
