"""Tests that secrets are redacted in every encoding and cannot be guessed from responses."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Self
from urllib.parse import quote_plus

import httpx
import pytest
from pydantic import BaseModel, Field, model_validator

import actorjobs as aj
from actorjobs._admin.operators.masks import restore_secrets
from actorjobs._codec import truncate_error
from actorjobs._codec.redaction import REDACTED, Redactor
from actorjobs.web import Dashboard, User
from tests.web.conftest import Order, Shop, order


class Transfer(BaseModel):
    iban: str = Field(repr=False)


@aj.job("redactors:pay")
async def pay(transfer: Transfer) -> None: ...


@pytest.mark.parametrize("quote", [repr, json.dumps, quote_plus, lambda text: str(text.encode())])
def test_quoted_secret_is_redacted(quote: Callable[[str], str]) -> None:
    secret = "first line\nzw\u00f6lf\\4711"
    assert "4711" not in Redactor(frozenset({"pem"}), {"pem": secret}).text(f"KeyError: {quote(secret)}")


def test_secret_in_a_key_is_redacted_and_survives_an_edit() -> None:
    payload = {"iban": "DE4711", "done": {"DE4711": 1, "to DE4711": 2, "other": 3}}
    shown = Redactor(frozenset({"iban"}), payload).content(payload)
    assert "4711" not in str(shown)
    edited = {**shown, "done": {**shown["done"], "other": 4}}
    assert restore_secrets(edited, shown, payload) == {
        "iban": "DE4711",
        "done": {"DE4711": 1, "to DE4711": 2, "other": 4},
    }


@pytest.mark.slow_variants
@pytest.mark.parametrize("knows_job", [True, False])
@pytest.mark.parametrize("field", ["iban", "payload.iban"])
async def test_counts_do_not_leak_secrets_without_a_worker(sqlite_url: str, field: str, knows_job: bool) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[pay]).client():
        run = await pay.dispatch(Transfer(iban="DE4711"))
    async with aj.Runtime(store=sqlite_url, jobs=[pay] if knows_job else []).client() as runtime:
        site = httpx.ASGITransport(Dashboard(runtime, authorize=lambda _: User(name="ann", role="operator")))
        async with httpx.AsyncClient(transport=site, base_url="http://test/api/v1") as api:
            correct, wrong = [
                await api.post("/bulk", json={"action": "cancel", "dry_run": True, "q": f"{field}:{guess}"})
                for guess in ("DE4711", "DE4712")
            ]
            assert (await api.get(f"/runs/{run.id[-12:]}")).json()["id"] == run.id
    assert (correct.status_code, correct.text) == (422 if knows_job else 200, wrong.text)


@pytest.mark.parametrize(
    ("secret", "text", "expected"),
    [
        ("739", "wrong code 739.", "wrong code #."),
        (739, "{'cvv': 739}, cvv=739, a%20739", "{'cvv': #}, cvv=#, a%20#"),
        ("739", "order 17390 took 0.739 s, then 739.5 s", "order 17390 took 0.739 s, then 739.5 s"),
        ("ab", "'ab' is about a table", "'#' is about a table"),
        ("a+", "got a+, not aa", "got #, not aa"),
        ("", "nothing , at all", "nothing , at all"),
    ],
)
def test_short_secrets_are_redacted_as_whole_tokens(secret: object, text: str, expected: str) -> None:
    redactor = Redactor(frozenset({"cvv"}), {"cvv": secret})
    error = truncate_error(ValueError(text))
    for redacted in (redactor.error(error), redactor.recorded_error(error)):
        assert redacted.message == expected.replace("#", REDACTED)
        assert redacted.stack == f"ValueError: {redacted.message}\n"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("max_tokens=16384 is too large. Requested tokens: 12000.", None),
        ("Usage(tokens=1.5) {'INPUT_TOKENS': 12, \"tokens\": 7} tokens != 3", None),
        ("Got `max_tokens=4096`. Did you mean tokens=12? <Usage tokens=3>", None),
        ("https://example.org/?max_tokens=100&page=2", None),
        ("token=1234 tokens=12ab auth_tokens='1234' apitokens=1234", "token=# tokens=# auth_tokens=# apitokens=#"),
        ("https://example.org/?tokens=12ab&token=12", "https://example.org/?tokens=#&token=#"),
        ("pin_tokens=739 tokens=4711", "pin_tokens=# tokens=#"),
    ],
)
def test_token_counts_in_text_are_not_secret(text: str, expected: str | None) -> None:
    redactor = Redactor(frozenset({"pin_tokens"}), {"tokens": "4711"})
    assert redactor.text(text) == redactor.content(text) == (expected or text).replace("#", REDACTED)


def test_only_unmarked_numbers_named_tokens_are_counts() -> None:
    counts = {"tokens": 12000, "max_tokens": 0.5}
    secrets = {"token": 1234, "auth_tokens": "abcd", "refresh_tokens": [1], "pin_tokens": 739}
    redactor = Redactor(frozenset({"pin_tokens"}), counts | secrets)
    assert redactor.content(counts | secrets) == counts | dict.fromkeys(secrets, REDACTED)


def test_short_secrets_leave_line_numbers_and_source_code_alone() -> None:
    frame = '  File "shop.py", line 12, in pay\n    charge(months=12)\n'
    assert Redactor(frozenset({"pin"}), {"pin": 12}).text(f"{frame}KeyError: 12") == f"{frame}KeyError: {REDACTED}"


@pytest.mark.parametrize(
    "name", ["token", "access_token", "api-key", "key", "sig", "X-Amz-Signature", "user[password]"]
)
def test_query_credentials_are_redacted_by_one_rule(name: str) -> None:
    url = f"https://example.org/?monkey=1&{name}=hunter2&page=2"
    expected = url.replace("hunter2", REDACTED)
    redactor = Redactor(frozenset())
    assert truncate_error(ValueError(url)).message == redactor.text(url) == redactor.content(url) == expected


@pytest.mark.parametrize(
    ("secret", "text"), [("https://example.org/4711?token=abc", "{}"), ("abc&4711", "https://example.org/?token={}")]
)
def test_secret_that_overlaps_a_query_credential_is_fully_redacted(secret: str, text: str) -> None:
    error = truncate_error(ValueError(text.format(secret)))
    assert "4711" not in Redactor(frozenset({"hook"}), {"hook": secret}).recorded_error(error).message


@pytest.mark.parametrize("unique", [None, aj.Unique(), aj.Unique(on_conflict="raise")])
async def test_every_guess_by_dispatch_is_audited(sqlite_url: str, unique: aj.Unique | None) -> None:
    @aj.job("redactors:guess", unique=unique)
    async def guess(transfer: Transfer) -> None: ...

    headers = {} if unique else {"idempotency-key": "known"}
    async with aj.Runtime(store=sqlite_url, jobs=[guess]).client() as runtime:
        run = await guess.options(idempotency_key="known").dispatch(Transfer(iban="DE4711"))
        site = httpx.ASGITransport(Dashboard(runtime, authorize=lambda _: User(name="ann", role="operator")))
        async with httpx.AsyncClient(transport=site, base_url="http://test") as web:
            for iban in ("DE4710", "DE4711"):
                await web.post(
                    "/api/v1/runs", json={"job": "redactors:guess", "payload": {"iban": iban}}, headers=headers
                )
            await web.post("/jobs/redactors:guess", data={"field.iban": "DE4711"})
        entries = (await runtime.audit.list())[::-1]
    if unique is None:
        expected = ["dispatch conflict", "dispatch duplicate", "dispatch"]
    else:
        expected = ["dispatch", *["dispatch conflict" if unique.on_conflict == "raise" else "dispatch duplicate"] * 2]
    assert [(entry.principal, entry.action) for entry in entries] == [("ann", action) for action in expected]
    assert entries[1].target == f"run {run.id} of redactors:guess"
    assert "DE471" not in str(entries)


class Refund(Transfer):
    cents: int = 1

    @model_validator(mode="after")
    def check_amount(self) -> Self:
        if self.cents < 0:
            raise ValueError(f"cannot debit {self.iban}")
        return self


async def test_rejected_edit_is_audited_and_redacted(sqlite_url: str) -> None:
    @aj.job("redactors:refund")
    async def refund(refund: Refund) -> None: ...

    async with aj.Runtime(store=sqlite_url, jobs=[refund]).client() as runtime:
        run = await refund.dispatch(Refund(iban="DE0815"))
        await runtime.runs.cancel(run.id)
        site = httpx.ASGITransport(Dashboard(runtime, authorize=lambda _: User(name="ann", role="operator")))
        async with httpx.AsyncClient(transport=site, base_url="http://test") as web:
            responses = [
                await web.post(f"/runs/{run.id}/edit", data={"field.iban": REDACTED, "field.cents": "-1"}),
                await web.post(f"/api/v1/runs/{run.id}/replay", json={"payload": {"iban": REDACTED, "cents": -1}}),
            ]
        actions = [entry.action for entry in await runtime.audit.list(principal="ann")]
    assert [response.status_code for response in responses] == [422, 422]
    assert "DE0815" not in responses[0].text + responses[1].text
    assert actions == ["replay invalid", "replay invalid"]


@pytest.mark.slow
async def test_start_of_a_long_secret_is_not_shown(shop: Shop) -> None:
    secret = "canary" + "x" * 1100
    handle = await order.dispatch(Order(id=1, email=secret, pin=secret), delay=60)
    await shop.runtime.runs.cancel(handle.id, reason=f"leaked {secret}")
    run = f"/runs/{handle.id}"
    paths = ["/runs", run, f"/api/v1{run}", f"/api/v1{run}/explain", f"/api/v1{run}/history"]
    assert [path for path in paths if "canary" in await shop.text(path)] == []
    shop.as_user("bob")
    assert "canary" not in await shop.text(f"/api/v1{run}")


@pytest.mark.slow
async def test_short_secret_is_redacted_in_the_history(shop: Shop) -> None:
    handle = await order.dispatch(Order(id=1, pin="zq7"), delay=60)
    await shop.runtime.runs.cancel(handle.id, reason="wrong pin zq7")
    history = json.loads(await shop.text(f"/api/v1/runs/{handle.id}/history"))
    assert history[-1]["detail"]["reason"] == f"wrong pin {REDACTED}"
