"""An operator's edit sets only the fields that it changes."""

from __future__ import annotations

from typing import Any

import pytest

import actorjobs as aj
from actorjobs._codec import encode
from actorjobs._jobs.declare.discovery import get_definition
from tests.web.conftest import Order, Shop, order

pytestmark = pytest.mark.slow

FORM: dict[str, Any] = {
    "field.json.id": "5",
    "field.text.email": "",
    "field.json.express": "false",
    "field.maybe.day": "",
    "field.json.accounts": "[]",
    "field.text.bank": "",
    "field.maybe.pin": "",
}


async def read_set_fields(shop: Shop, run_id: str) -> set[str]:
    run = await shop.runtime.runs.get(run_id)
    payload: Order = get_definition(order).decode_payload(encode(run.payload), unset_fields=run.unset_fields)
    return payload.model_fields_set


async def submit(shop: Shop, run_id: str, form: dict[str, Any]) -> set[str]:
    await shop.runtime.runs.wait(run_id, 60)
    response = await shop.post(f"/runs/{run_id}/edit", **form)
    return await read_set_fields(shop, response.headers["location"].rpartition("/")[2])


async def test_form_keeps_unset_fields_and_explicit_nulls(shop: Shop) -> None:
    run = await order.dispatch(Order(id=4, day=None))
    assert await submit(shop, run.id, FORM | {"field.json.express": "true"}) == {"id", "day", "express"}


async def test_form_does_not_set_the_defaults_that_it_shows(shop: Shop) -> None:
    run = await shop.runtime.dispatch(aj.Envelope(job="shop:order", queue="orders", payload={"id": 4}))
    assert await submit(shop, run.id, FORM) == {"id"}


async def test_api_keeps_absent_and_unchanged_fields_unset(shop: Shop) -> None:
    runs = "/ops/jobs/api/v1/runs"
    body = {"job": "shop:order", "payload": {"id": 4, "day": None}}
    run_id = (await shop.browser.post(runs, json=body)).json()["id"]
    assert await read_set_fields(shop, run_id) == {"id", "day"}
    edited = (await shop.runtime.runs.wait(run_id, 60)).payload | {"email": "ann@example.org"}
    replay = await shop.browser.post(f"{runs}/{run_id}/replay", json={"payload": edited})
    assert await read_set_fields(shop, replay.json()["id"]) == {"id", "day", "email"}
