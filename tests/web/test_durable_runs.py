"""Tests for seeing, answering and canceling durable runs in the dashboard."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator
from html import unescape
from typing import Any

import pytest
from pydantic import BaseModel, Field

import actorjobs as aj
from actorjobs._codec.redaction import REDACTED
from tests.conftest import MakeRuntime
from tests.support.waiting import becomes
from tests.web.auth.test_permissions import Users
from tests.web.conftest import MARKUP, SECRET, Order, Shop
from tests.web.pages.test_pages import visible_text

CARD = "4111-1111"
SIGNATURE = "signed-by-eve"
TOKEN = "cursor-token-7"


class Charge(BaseModel):
    total: int
    card: str = Field(repr=False)


class Approval(BaseModel):
    amount: int = Field(alias="Amount")
    signature: str = Field("", repr=False)


async def charge() -> Charge:
    return Charge(total=4200, card=CARD)


async def describe(pin: str | None) -> str:
    return f"{MARKUP} paid with {CARD} and {pin}"


async def export(ctx: aj.DurableContext) -> None:
    await ctx.checkpoint(page=3, token=TOKEN)
    raise ConnectionError(f"no route for {TOKEN}")


@aj.job("shop:ship")
async def ship(ctx: aj.DurableContext, order: Order) -> None:
    await ctx.step("charge", charge)
    await ctx.step("describe", describe, order.pin)
    await ctx.options(retry=aj.Retry(5, backoff=aj.Fixed(3600))).step("export", export, ctx)


@aj.job("shop:refund", messages={"approval": Approval})
async def refund(ctx: aj.DurableContext) -> list[int]:
    return [(await ctx.wait_for("approval", Approval)).amount for _ in range(2)]


@aj.job("shop:untyped")
async def untyped(ctx: aj.DurableContext) -> None:
    await ctx.wait_for("approval", Approval)


@aj.job("shop:parcel", queue="parcels")
async def parcel(ctx: aj.DurableContext) -> None:
    await ctx.sleep("transit", 3600)


@aj.job("shop:saga")
async def saga(ctx: aj.DurableContext) -> None:
    child = await ctx.dispatch("parcel", parcel)
    try:
        await ctx.wait_for(child)
    except aj.RunCanceled:
        await ctx.wait_for("returned", bool)
        raise


@aj.job("shop:pages")
async def pages(ctx: aj.DurableContext, page: int) -> None:
    if page == 1:
        raise aj.ContinueAsNew(2)


@aj.job("shop:receipt")
async def receipt(ctx: aj.DurableContext) -> str:
    return f"paid with {(await ctx.step('charge', charge)).card}"


@pytest.fixture
async def users(make_runtime: MakeRuntime) -> AsyncGenerator[Users]:
    async with make_runtime(ship, refund, untyped, parcel, saga, pages, receipt) as runtime:
        yield Users(runtime)


async def wait_until_blocked(users: Users, run: aj.RunHandle[Any], entry: str, *, after: int = 0) -> None:
    """Wait until an attempt later than `after` has ended with the entry pending."""

    async def is_blocked() -> bool:
        steps = await users.shop.runtime.runs.steps(run.id)
        current = await run.run()
        is_pending = any(step.name == entry and step.state == "pending" for step in steps)
        return is_pending and current.state in ("scheduled", "retrying") and current.attempt > after

    await becomes(is_blocked)


async def read_form(shop: Shop, run: aj.RunHandle[Any]) -> dict[str, Any]:
    """Return the hidden inputs of the first message form on the run's page."""
    page = await shop.text(f"/runs/{run.id}")
    return dict(re.findall(r'<input type="hidden" name="(name|key)" value="([^"]*)">', page)[:2])


async def test_steps_are_shown_with_their_secrets_redacted(users: Users) -> None:
    run = await ship.dispatch(Order(id=1, pin=SECRET))
    await wait_until_blocked(users, run, "export")
    html = await users.shop.text(f"/runs/{run.id}")
    text = await visible_text(users.shop, f"/runs/{run.id}")
    assert f'charge done 1 {{"total":4200,"card":"{REDACTED}"}}' in text
    assert f"paid with {REDACTED} and {REDACTED}" in text
    assert re.search(rf'export pending 1 next try at .* checkpoint {{"page":3,"token":"{REDACTED}"}} Connection', text)
    assert "Step 'export' has failed once and is backing off" in text
    assert [value for value in (CARD, SECRET, TOKEN, "<script>alert") if value in html] == []


@pytest.mark.slow
async def test_viewer_sees_no_values(users: Users) -> None:
    shipment = await ship.dispatch(Order(id=1))
    await wait_until_blocked(users, shipment, "export")
    with aj.acting_as("ann"):
        await users.shop.runtime.runs.send(shipment.id, "note", "fragile")
    text = await visible_text(users.switch(role="viewer"), f"/runs/{shipment.id}")
    assert "charge done 1" in text
    assert "note pending ann" in text
    assert [value for value in ('"total"', "paid with", '"page"', "no route", "fragile") if value in text] == []


@pytest.mark.slow
async def test_support_user_answers_an_approval_only_with_the_send_permission(users: Users) -> None:
    run = await refund.dispatch()
    await wait_until_blocked(users, run, "wait_for(approval)")
    support = users.switch(role="support")
    assert await read_form(support, run) == {}
    await support.post(f"/runs/{run.id}/messages", 403, name="approval")

    users.switch(role="support", permissions=["send"])
    assert 'name="field.amount"' in await support.text(f"/runs/{run.id}")
    form = await read_form(support, run) | {"field.signature": SIGNATURE}
    invalid = await support.post(f"/runs/{run.id}/messages", 422, **form, **{"field.amount": "2.5"})
    assert re.search(r'role="alert">payload.amount: Input should be a valid integer', invalid.text)
    assert await support.runtime.runs.messages(run.id) == []

    await support.post(f"/runs/{run.id}/messages", **form, **{"field.amount": "25"})
    await wait_until_blocked(users, run, "wait_for(approval)#2")
    text = await visible_text(support, f"/runs/{run.id}")
    assert f'approval received eve {{"amount":25,"signature":"{REDACTED}"}}' in text
    assert SIGNATURE not in text
    [entry] = await support.runtime.audit.list()
    assert (entry.principal, entry.via, entry.target) == ("eve", "dashboard", f"message approval to run {run.id}")


@pytest.mark.slow
async def test_outdated_form_does_not_answer_the_next_wait(users: Users) -> None:
    run = await refund.dispatch()
    await wait_until_blocked(users, run, "wait_for(approval)")
    outdated = await read_form(users.shop, run)
    await users.shop.runtime.runs.send(run.id, "approval", Approval(Amount=1))
    await wait_until_blocked(users, run, "wait_for(approval)#2")
    await users.shop.post(f"/runs/{run.id}/messages", 409, **outdated, **{"field.amount": "2"})
    await users.shop.post(f"/runs/{run.id}/messages", **await read_form(users.shop, run), **{"field.amount": "3"})
    assert await run.result(timeout=60) == [1, 3]


@pytest.mark.slow
async def test_untyped_message_is_redacted_by_the_type_that_the_handler_expects(users: Users) -> None:
    shop = users.shop
    run = await untyped.dispatch()
    await wait_until_blocked(users, run, "wait_for(approval)")
    form = await read_form(shop, run)
    await shop.post(f"/runs/{run.id}/messages", 422, **form, value='{"amount": 1')
    await shop.post(f"/runs/{run.id}/messages", **form, value=f'{{"amount": "all", "signature": "{SIGNATURE}"}}')
    await wait_until_blocked(users, run, "wait_for(approval)", after=1)
    assert "The message 'approval' from eve was rejected" in await visible_text(shop, f"/runs/{run.id}")
    await shop.post(f"/runs/{run.id}/messages", **form, value=f'{{"amount": 1, "signature": "{SIGNATURE[::-1]}"}}')
    await run.result(timeout=60)
    text = await visible_text(shop, f"/runs/{run.id}")
    assert re.search(r'approval rejected eve {"amount":"all",\S+} .*amount.* approval received eve', text)
    assert SIGNATURE not in text
    assert SIGNATURE[::-1] not in text


@pytest.mark.slow
async def test_canceling_run_can_be_forced_to_stop(users: Users) -> None:
    shop = users.shop
    run = await saga.dispatch()
    await wait_until_blocked(users, run, "wait_for(parcel)")
    page = await shop.text(f"/runs/{run.id}")
    assert ("may compensate" in page, 'name="force"' in page) == (True, False)
    await shop.post(f"/runs/{run.id}/cancel")
    await wait_until_blocked(users, run, "wait_for(returned)")
    page = unescape(await shop.text(f"/runs/{run.id}"))
    assert ("is compensating" in page, 'name="force"' in page, 'Send "returned"' in page) == (True, True, True)
    await shop.post(f"/runs/{run.id}/cancel", force="true")
    assert (await run.run()).state == "canceled"


@pytest.mark.slow
async def test_children_are_canceled_only_within_the_scope(users: Users) -> None:
    runs = users.shop.runtime.runs
    run = await saga.dispatch()
    await wait_until_blocked(users, run, "wait_for(parcel)")
    [child] = await runs.list(parent=run.id)
    path, body = f"/api/v1/runs/{run.id}", {"children": True, "force": True}
    assert (await users.request("POST", f"{path}/reschedule", body | {"at": "now"})).status_code == 422
    users.switch(jobs=["shop:saga"])
    assert (await users.request("POST", f"{path}/cancel", body)).status_code == 403
    assert (await run.run()).cancel_requested_at is None
    users.switch(jobs=["shop:saga", "shop:parcel"])
    assert (await users.request("POST", f"{path}/cancel", body)).json()["state"] == "canceled"
    assert (await runs.wait(child.id, 60)).state == "canceled"


@pytest.mark.slow
async def test_generation_is_shown(users: Users) -> None:
    run = await pages.dispatch(1)
    await run.result(timeout=60)
    text = await visible_text(users.shop, f"/runs/{run.id}")
    assert "Generation 2" in text
    assert "continued as new generation: 2" in text


@pytest.mark.slow
async def test_secret_of_a_step_is_redacted_from_the_result_of_the_run(users: Users) -> None:
    run = await receipt.dispatch()
    assert await run.result() == f"paid with {CARD}"
    assert CARD not in await users.shop.text(f"/runs/{run.id}")
    assert f"paid with {REDACTED}" in await visible_text(users.shop, f"/runs/{run.id}")
