"""A secret is hidden however it is written, and no answer tells whether a guess is right."""

from __future__ import annotations

import json
from collections.abc import Callable
from urllib.parse import quote_plus

import httpx
import pytest
from pydantic import BaseModel, Field

import actorjobs as aj
from actorjobs._codec.redaction import Mask
from actorjobs.web import Dashboard, User
from actorjobs.web._render.redaction import restored


class Transfer(BaseModel):
    iban: str = Field(repr=False)


@aj.job("masks:pay")
async def pay(transfer: Transfer) -> None: ...


@pytest.mark.parametrize("written", [repr, json.dumps, quote_plus, lambda text: str(text.encode())])
def test_a_quoted_secret_is_hidden(written: Callable[[str], str]) -> None:
    secret = "first line\nzw\u00f6lf\\4711"
    assert "4711" not in Mask(frozenset({"pem"}), {"pem": secret}).text(f"KeyError: {written(secret)}")


def test_a_secret_in_a_key_is_hidden_and_survives_an_edit() -> None:
    payload = {"iban": "DE4711", "done": {"DE4711": 1, "to DE4711": 2, "other": 3}}
    shown = Mask(frozenset({"iban"}), payload).content(payload)
    assert "4711" not in str(shown)
    edited = {**shown, "done": {**shown["done"], "other": 4}}
    assert restored(edited, shown, payload) == {"iban": "DE4711", "done": {"DE4711": 1, "to DE4711": 2, "other": 4}}


@pytest.mark.parametrize("knows_job", [True, False])
@pytest.mark.parametrize("field", ["iban", "payload.iban"])
async def test_without_a_worker_a_count_tells_nothing(sqlite_url: str, field: str, knows_job: bool) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[pay]).client():
        run = await pay.dispatch(Transfer(iban="DE4711"))
    async with aj.Runtime(store=sqlite_url, jobs=[pay] if knows_job else []).client() as runtime:
        site = httpx.ASGITransport(Dashboard(runtime, authorize=lambda _: User(name="ann")))
        async with httpx.AsyncClient(transport=site, base_url="http://test/api/v1") as api:
            right, wrong = [
                await api.post("/bulk", json={"verb": "cancel", "dry_run": True, "q": f"{field}:{guess}"})
                for guess in ("DE4711", "DE4712")
            ]
            assert (await api.get(f"/runs/{run.id[-12:]}")).json()["id"] == run.id
    assert (right.status_code, right.text) == (422 if knows_job else 200, wrong.text)
