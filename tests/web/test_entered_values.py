"""A value that is entered in the admin API or in a form reaches the handler unchanged."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel, Field

import actorjobs as aj
from actorjobs._admin.operators.dispatch import with_request_digest
from actorjobs._codec.redaction import REDACTED
from actorjobs.web import Dashboard, User
from tests.web.conftest import Shop, make_browser
from tests.web.form_reader import FormReader

pytestmark = pytest.mark.slow

AMOUNT = "1.123456789012345678"


class Price(BaseModel):
    amount: Decimal = Field(Decimal(0), alias="Amount")


@aj.job("entered:pay", retry=aj.Retry(attempts=1))
async def pay(prices: list[Price], rate: float = 1, extra: Any = None) -> str:
    [price] = prices
    if price.amount < 0:
        raise ValueError("The amount is negative.")
    return str(price.amount)


@aj.job("entered:quote", messages={"price": Price})
async def quote(ctx: aj.DurableContext) -> str:
    return str((await ctx.wait_for("price", Price)).amount)


@aj.job("entered:verify")
async def verify(ctx: aj.DurableContext) -> str:
    return await ctx.wait_for("code", str)


@aj.job("entered:sign_in")
async def sign_in(ctx: aj.DurableContext, note: str) -> None: ...


@pytest.fixture
async def site(runs_url: str) -> AsyncGenerator[Shop]:
    async with aj.Runtime(store=runs_url, jobs=[pay, quote, verify, sign_in]) as runtime:
        yield Shop(runtime, make_browser(Dashboard(runtime, authorize=lambda _: User(name="ann", role="operator"))))


async def post(site: Shop, path: str, body: str) -> Any:
    response = await site.browser.post(f"/api/v1{path}", content=body, headers={"content-type": "application/json"})
    return response.json()


async def fail_payment(site: Shop, **options: Any) -> str:
    run = await pay.options(**options).dispatch([Price(Amount=Decimal(-1))], extra={"password": "hunter2"})
    return (await site.runtime.runs.wait(run.id, 60)).id


async def test_api_dispatch_keeps_digits_only_for_a_decimal(site: Shop) -> None:
    body = '{"job": "entered:pay", "payload": {"prices": [{"Amount": %s}], "rate": %s, "extra": %s}}'
    accepted = await post(site, "/runs", body % (AMOUNT, AMOUNT, "[0.1, 0.10000000000000001]"))
    assert (await site.runtime.runs.wait(accepted["id"], 60)).result == AMOUNT
    untyped = await post(site, "/runs", body % (1, 1, '{"lon": -122.419415500000014}'))
    assert (await site.runtime.runs.get(untyped["id"])).payload["extra"] == {"lon": -122.419415500000014}
    assert (await post(site, "/runs", body % (1, 1, "1e999")))["status"] == 422


async def test_undeclared_message_refuses_a_number_that_would_be_rounded(site: Shop) -> None:
    path = f"/runs/{(await quote.dispatch()).id}/messages"
    refused = await post(site, path, f'{{"name": "other", "value": {{"amounts": [{AMOUNT}]}}}}')
    assert "amounts[0]: This number would be rounded." in refused["detail"]


async def test_repeated_request_matches_a_digest_of_floats(site: Shop) -> None:
    sent = {"prices": [{"Amount": 19.9}]}
    envelope = site.runtime.envelope("entered:pay", sent, idempotency_key="once")
    first = await site.runtime.dispatch(with_request_digest(envelope, sent))
    headers = {"content-type": "application/json", "idempotency-key": "once"}
    body = '{"job": "entered:pay", "payload": {"prices": [{"Amount": %s}]}}'
    for amount in ("19.90", "19.9", "19.900"):
        response = await site.browser.post("/api/v1/runs", content=body % amount, headers=headers)
        assert response.json() == {"id": first.id, "existing": True}
    assert (await site.browser.post("/api/v1/runs", content=body % "19.91", headers=headers)).status_code == 409


async def test_api_message_keeps_digits(site: Shop) -> None:
    run = await quote.dispatch()
    await post(site, f"/runs/{run.id}/messages", '{"name": "price", "value": {"Amount": 19.90}}')
    assert await run.result(60) == "19.90"


@pytest.mark.parametrize("tenant", ["acme", "globex"])
async def test_api_replay_keeps_digits_and_warns_about_the_key(site: Shop, tenant: str) -> None:
    path = f"/runs/{await fail_payment(site, tenant=tenant)}/replay"
    body = '{"payload": {"prices": [{"amount": 19.90}], "extra": {"%s": "%s"}}}'
    assert "masked secret" in (await post(site, path, body % ("renamed", REDACTED)))["detail"]
    replay = await post(site, path, body % ("password", REDACTED))
    run = await site.runtime.runs.wait(replay["id"], 60)
    assert (run.result, run.tenant, run.payload["extra"]) == ("19.90", tenant, {"password": "hunter2"})
    assert "keeps its ctx.idempotency_key" in replay["notes"][0]


@pytest.mark.parametrize("changes", [{}, {"field.rate": "2"}])
async def test_only_a_changed_replay_warns_about_the_key(site: Shop, changes: dict[str, str]) -> None:
    path = f"/runs/{await fail_payment(site)}/edit"
    inputs = FormReader((await site.browser.get(path)).text).inputs
    page = await site.browser.post(path, data=inputs | changes, follow_redirects=True)
    assert ("keeps its ctx.idempotency_key" in page.raise_for_status().text) == bool(changes)


async def test_dispatch_form_reads_the_names_of_nested_fields_that_have_aliases(site: Shop) -> None:
    response = await site.browser.post("/jobs/entered:pay", data={"field.prices": '[{"amount": 19.90}]'})
    assert (await site.runtime.runs.wait(response.headers["location"].rpartition("/")[2], 60)).result == "19.90"


async def test_job_without_parameters_is_dispatched_from_an_empty_form(site: Shop) -> None:
    assert (await site.browser.post("/jobs/entered:quote")).status_code == 303


async def test_undeclared_message_can_be_sent_as_text(site: Shop) -> None:
    run = await verify.dispatch()
    await site.browser.post(f"/runs/{run.id}/messages", data={"name": "code", "value": "482913", "as_text": "true"})
    assert await run.result(60) == "482913"


async def test_api_replay_refuses_a_masked_password_in_a_url(site: Shop) -> None:
    run = await pay.dispatch([Price(Amount=Decimal(-1))], extra="postgres://u:Pw12345@old/db")
    await site.runtime.runs.wait(run.id, 60)
    body = '{"payload": {"prices": [{"amount": 1}], "extra": "postgres://u:***@new/db"}}'
    assert "masked secret" in (await post(site, f"/runs/{run.id}/replay", body))["detail"]


async def test_api_replay_restores_a_value_that_a_message_made_secret(site: Shop) -> None:
    run = await sign_in.options(delay=3600).dispatch("Pw12345")
    await site.runtime.runs.send(run.id, "login", {"password": "Pw12345"})
    await site.runtime.runs.cancel(run.id)
    replay = await post(site, f"/runs/{run.id}/replay", f'{{"payload": {{"note": "{REDACTED}"}}}}')
    assert (await site.runtime.runs.get(replay["id"])).payload == {"note": "Pw12345"}
