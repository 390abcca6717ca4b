"""The dashboard shows the links of a chain, and names those that a cancellation reaches."""

from __future__ import annotations

import re

import pytest

import actorjobs as aj
from tests.web.conftest import Order, Shop, order, slow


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


def read_chain(page: str) -> list[tuple[str, str]]:
    """Return the ID and the state of each link in the Chain panel."""
    panel = page.partition('<h2 id="chain">')[2].partition("</section>")[0]
    return re.findall(r'href="[^"]*/runs/([^"]+)".*?<span>([a-z ]+)</span></span>', panel, re.DOTALL)


@pytest.mark.slow
async def test_each_link_shows_the_whole_chain_and_the_cause_of_its_block(shop: Shop) -> None:
    alone = await shop.finished_run(1)
    await aj.chain(*(order.step(Order(id=number)) for number in (1, -1, 2, 3))).dispatch()
    *ids, _ = [run.id for run in await shop.runtime.runs.list()]
    ids.reverse()
    await shop.runtime.runs.wait(ids[1], 60)
    expected = list(zip(ids, ["succeeded", "dead letter", "blocked", "blocked"], strict=True))
    for run_id in ids:
        page = await shop.text(f"/runs/{run_id}")
        assert read_chain(page) == expected
    assert re.search(rf'href="[^"]*/runs/{ids[1]}">(?:(?!</a>).)*Blocked by', page, re.DOTALL)
    next_page = await shop.text(f"/runs/{ids[2]}")
    assert "actorjobs runs" not in next_page
    assert not re.search(r'class="primary"[^>]*popovertarget|popovertarget[^>]*class="primary"', next_page)
    assert read_chain(await shop.text(f"/runs/{alone.id}")) == []


async def test_replay_takes_the_place_of_its_link(shop: Shop) -> None:
    await aj.chain(*(order.step(Order(id=number)) for number in (1, -1, 2))).dispatch()
    last, failed, first = await shop.runtime.runs.list()
    await shop.runtime.runs.wait(failed.id, 60)
    replay = await shop.runtime.runs.replay(failed.id)
    for run in (first, failed, replay, last):
        assert [run_id for run_id, _ in read_chain(await shop.text(f"/runs/{run.id}"))] == [
            first.id,
            replay.id,
            last.id,
        ]


async def test_chain_omits_the_links_outside_the_scope(shop: Shop) -> None:
    tenants = ("globex", "acme", "acme")
    await aj.chain(*(slow.options(tenant=tenant).step() for tenant in tenants)).dispatch()
    last, middle, first = await shop.runtime.runs.list()
    shop.as_user("cat")
    page = await shop.text(f"/runs/{last.id}")
    assert [run_id for run_id, _ in read_chain(page)] == [middle.id, last.id]
    assert first.id not in page
