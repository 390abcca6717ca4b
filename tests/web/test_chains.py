"""The dashboard names the other links that a cancellation reaches."""

from __future__ import annotations

import actorjobs as aj
from tests.web.conftest import Shop, slow


async def test_dialog_and_result_name_the_other_links(shop: Shop) -> None:
    await aj.chain(slow.options(delay=3600).step(), slow.step(), slow.step()).dispatch()
    last, middle, first = await shop.runtime.runs.list()
    summary = f"rest of the chain: run {first.id} of shop:slow, run {last.id} of shop:slow."
    assert summary in await shop.text(f"/runs/{middle.id}")
    response = await shop.post(f"/runs/{middle.id}/cancel")
    assert summary in (await shop.browser.get(response.headers["location"])).text
    assert (await shop.runtime.runs.get(first.id)).state == "canceled"


async def test_link_outside_the_scope_is_neither_named_nor_canceled(shop: Shop) -> None:
    links = slow.options(delay=3600, tenant="globex").step(), slow.options(tenant="acme").step()
    await aj.chain(*links).dispatch()
    last, first = await shop.runtime.runs.list()
    shop.as_user("cat")
    assert "which you may not cancel" in await shop.text(f"/runs/{last.id}")
    await shop.post(f"/runs/{last.id}/cancel")
    assert (await shop.runtime.runs.get(first.id)).state == "scheduled"
