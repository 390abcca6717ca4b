"""An operator's edit sets only the fields that it changes."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._model.run import get_payload
from actorjobs.web import Dashboard, User
from tests.features.payloads.test_patch_models import PATCH, echo
from tests.web.conftest import SECRET, Order, Shop, make_browser, order
from tests.web.form_reader import FormReader

pytestmark = pytest.mark.slow

FORM: dict[str, Any] = {
    "field.id": "5",
    "field.email": "",
    "field.express": "false",
    "field.day": "",
    "field.accounts": "[]",
    "field.bank": "",
    "field.pin": "",
}


async def read_set_fields(shop: Shop, run_id: str) -> set[str]:
    run = await shop.runtime.runs.get(run_id)
    payload: Order = get_definition(order).decode_payload(get_payload(run))
    return payload.model_fields_set


async def submit(shop: Shop, run_id: str, form: dict[str, Any]) -> set[str]:
    await shop.runtime.runs.wait(run_id, 60)
    response = await shop.post(f"/runs/{run_id}/edit", again="true", **form)
    return await read_set_fields(shop, response.headers["location"].rpartition("/")[2])


async def test_form_keeps_unset_fields_and_explicit_nulls(shop: Shop) -> None:
    run = await order.dispatch(Order(id=4, day=None))
    assert await submit(shop, run.id, FORM | {"field.express": "true"}) == {"id", "day", "express"}


async def test_form_does_not_set_the_defaults_that_it_shows(shop: Shop) -> None:
    run = await shop.runtime.dispatch(aj.Envelope(job="shop:order", queue="orders", payload={"id": 4}))
    assert await submit(shop, run.id, FORM) == {"id"}


async def test_api_keeps_absent_and_unchanged_fields_unset(shop: Shop) -> None:
    runs = "/ops/jobs/api/v1/runs"
    body = {"job": "shop:order", "payload": {"id": 4, "day": None}}
    run_id = (await shop.browser.post(runs, json=body)).json()["id"]
    assert await read_set_fields(shop, run_id) == {"id", "day"}
    edited = (await shop.runtime.runs.wait(run_id, 60)).payload | {"email": "ann@example.org"}
    replay = await shop.browser.post(f"{runs}/{run_id}/replay", json={"payload": edited, "again": True})
    assert await read_set_fields(shop, replay.json()["id"]) == {"id", "day", "email"}


class Update(BaseModel):
    id: int
    email: str | None = None
    role: str | None = "user"
    active: bool = True
    credential: str = ""


def rename_fields(payload: dict[str, Any], version: int) -> dict[str, Any]:
    return {"id": payload["id"], "email": payload["mail"], "credential": payload["password"]}


@aj.job("users:update", version=2, upcast=rename_fields)
async def update(changes: Update) -> dict[str, Any]:
    return changes.model_dump(exclude_unset=True)


@aj.job("users:greet")
async def greet(name: str, greeting: str = "Hello", times: int = 2) -> str:
    return f"{greeting} {name} {times}"


@pytest.fixture
async def users(runs_url: str) -> AsyncGenerator[Shop]:
    async with aj.Runtime(store=runs_url, jobs=[update, greet, echo]) as runtime:
        yield Shop(runtime, make_browser(Dashboard(runtime, authorize=lambda _: User(name="ann", role="operator"))))


async def fill_in(users: Shop, path: str, **changes: str) -> Any:
    """Submit a page's form with some inputs changed, and return the new run's result."""
    inputs = FormReader((await users.browser.get(path)).text).inputs
    form = {name: changes.get(name.rpartition(".")[2], text) for name, text in inputs.items()}
    response = await users.browser.post(path, data=form)
    run_id = response.headers["location"].rpartition("/")[2].partition("?")[0]
    return (await users.runtime.runs.wait(run_id, 60)).result


async def finish_old_run(users: Shop, **payload: Any) -> str:
    run = await users.runtime.dispatch(aj.Envelope(job="users:update", queue="default", version=1, payload=payload))
    return (await users.runtime.runs.wait(run.id, 60)).id


async def test_dispatch_form_leaves_untouched_defaults_unset(users: Shop) -> None:
    assert await fill_in(users, "/jobs/users:update", id="1") == {"id": 1}
    changed = await fill_in(users, "/jobs/users:update", id="1", role="", active="false")
    assert changed == {"id": 1, "role": None, "active": False}


async def test_forms_accept_a_model_whose_validator_rejects_its_default(users: Shop) -> None:
    assert await fill_in(users, "/jobs/patch:echo", id="1") == {"id": 1, "email": None}
    run = await echo.dispatch(PATCH)
    await run.result(60)
    assert await fill_in(users, f"/runs/{run.id}/edit?again=true", id="8") == {"id": 8, "email": None}


async def test_dispatch_form_applies_parameter_defaults(users: Shop) -> None:
    assert await fill_in(users, "/jobs/users:greet", name="Ann") == "Hello Ann 2"


@pytest.mark.parametrize(
    ("fields", "changes", "expected"),
    [
        ({"email": "ann@example.org"}, {"email": ""}, {"email": None}),
        ({}, {"role": ""}, {"role": None}),
        ({"email": None}, {}, {"email": None}),
        ({"email": ""}, {}, {"email": ""}),
    ],
)
async def test_only_clearing_a_nullable_field_sets_it_to_null(
    users: Shop, fields: dict[str, Any], changes: dict[str, str], expected: dict[str, Any]
) -> None:
    run = await update.dispatch(Update(id=1, **fields))
    await run.result(60)
    assert await fill_in(users, f"/runs/{run.id}/edit?again=true", **changes) == {"id": 1, **expected}


async def test_form_upcasts_an_older_payload_without_showing_its_secrets(users: Shop) -> None:
    path = f"/runs/{await finish_old_run(users, id=1, mail='ann@example.org', password=SECRET)}/edit?again=true"
    assert SECRET not in (await users.browser.get(path)).text
    assert await fill_in(users, path) == {"id": 1, "email": "ann@example.org", "credential": SECRET}


async def test_form_warns_if_the_upcast_fails(users: Shop, runs_url: str) -> None:
    async with aj.Runtime(store=runs_url).client() as sender:
        run = await sender.dispatch(aj.Envelope(job="users:update", queue="default", version=1, payload={"id": 1}))
    await users.runtime.runs.wait(run.id, 60)
    path = f"/runs/{run.id}/edit"
    assert "Upcasting the payload from version 1 raised KeyError." in (await users.browser.get(path)).text
    assert await fill_in(users, path, email="ann@example.org") == {"id": 1, "email": "ann@example.org"}


async def test_api_restores_a_secret_that_the_upcast_renames(users: Shop) -> None:
    path = f"/api/v1/runs/{await finish_old_run(users, id=1, mail=None, password=SECRET)}"
    placeholder = (await users.browser.get(path)).json()["payload"]["password"]
    body = {"payload": {"id": 2, "credential": placeholder}, "again": True}
    replay = await users.browser.post(f"{path}/replay", json=body)
    assert (await users.runtime.runs.wait(replay.json()["id"], 60)).result == {"id": 2, "credential": SECRET}
