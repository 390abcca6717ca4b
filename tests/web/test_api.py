"""The admin API."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest
from jsonschema import validate as check

import actorjobs as aj
from tests.web.conftest import SECRET, Order, Shop, approve, order

BASE = "/ops/jobs/api/v1"


async def call(shop: Shop, method: str, path: str, status: int = 200, **more: Any) -> Any:
    answer = await shop.browser.request(method, BASE + path, **more)
    assert answer.status_code == status, answer.text
    if status != 200:
        assert answer.headers["content-type"] == "application/problem+json"
        assert answer.json()["status"] == status
    return answer.json()


async def test_a_run_from_its_dispatch_to_its_replay(shop: Shop) -> None:
    body = {"job": "shop:order", "payload": {"id": 7, "pin": SECRET}, "tags": ["web"]}
    made = await call(shop, "POST", "/runs", json=body, headers={"idempotency-key": "order-7"})
    again = await call(shop, "POST", "/runs", json=body, headers={"idempotency-key": "order-7"})
    assert again == {"id": made["id"], "existing": True}
    await shop.runtime.runs.wait(made["id"], 60)
    run = await call(shop, "GET", f"/runs/{made['id']}")
    assert (run["state"], run["tags"], run["payload"]["pin"]) == ("succeeded", ["web"], "••••••")
    assert run["result"] == {"total": 7, "code": "••••••"}
    assert (await call(shop, "GET", f"/runs/{made['id']}/history"))[0]["event"] == "accepted"
    assert (await call(shop, "GET", f"/runs/{made['id']}/explain"))["status"] == "succeeded"
    new = await call(shop, "POST", f"/runs/{made['id']}/replay", json={"payload": {"id": 8}, "reason": "wrong number"})
    assert (await shop.runtime.runs.wait(new["id"], 60)).result["total"] == 8


async def test_a_message_ends_a_wait(shop: Shop) -> None:
    run = await approve.dispatch()
    await call(shop, "POST", f"/runs/{run.id}/messages", 422, json={"name": "a/b"})
    await call(shop, "POST", f"/runs/{run.id}/messages", json={"name": "approval", "value": True})
    assert (await shop.runtime.runs.wait(run.id, 60)).state == "succeeded"
    await call(shop, "POST", f"/runs/{run.id}/messages", 409, json={"name": "approval", "value": True})
    shop.as_user("bob")
    await call(shop, "POST", f"/runs/{run.id}/messages", 403, json={"name": "approval", "value": True})


async def test_runs_are_listed_in_pages(shop: Shop) -> None:
    ids = [(await order.dispatch(Order(id=n), delay=60)).id for n in range(5)]
    found: list[str] = []
    cursor = None
    while True:
        query = {"q": "queue:orders", "limit": "2"} | ({"cursor": cursor} if cursor else {})
        page = await call(shop, "GET", "/runs", params=query)
        found += [run["id"] for run in page["runs"]]
        cursor = page["cursor"]
        if cursor is None:
            break
    assert found == ids[::-1]


async def test_runs_are_counted_as_far_as_the_user_sees_them(shop: Shop) -> None:
    for tenant in ("acme", "acme", "other"):
        await order.dispatch(Order(id=1, pin=SECRET), delay=60, tenant=tenant)
    told = {"states": {"scheduled": 3}, "queues": {"orders": 3}, "jobs": {"shop:order": 3}, "is_whole": True}
    for search in ("", "job:shop", "hunter", "payload.id:2"):  # no number tells of secrets
        assert await call(shop, "GET", "/counts", params={"q": search}) == told | {"tenants": {"acme": 2, "other": 1}}
    assert (await call(shop, "GET", "/counts", params={"q": "tenant:other"}))["tenants"] == {"other": 1}
    shop.as_user("cat")
    assert (await call(shop, "GET", "/counts"))["tenants"] == {"acme": 2}


async def test_many_are_changed_in_the_background(shop: Shop) -> None:
    for number in range(4):
        await order.dispatch(Order(id=number), delay=60)
    asked = {"verb": "cancel", "q": "queue:orders", "reason": "stock is empty"}
    assert await call(shop, "POST", "/bulk", json=asked | {"dry_run": True}) == {"matched": 4}
    started = await call(shop, "POST", "/bulk", json=asked)
    while not (operation := await call(shop, "GET", f"/operations/{started['operation']}"))["is_finished"]:
        await asyncio.sleep(0.02)
    assert (operation["runs"], operation["total"], operation["error"]) == (4, 4, None)


@pytest.mark.parametrize("user", ["ann", "cat"])
@pytest.mark.parametrize("q", [None, "", " \n", 'job:""', '""'])
async def test_a_change_of_every_run_has_to_be_said(shop: Shop, user: str, q: str | None) -> None:
    """An unset variable in a script must not delete all runs, nor all runs of a tenant."""
    await order.dispatch(Order(id=1), delay=60, tenant="acme")
    shop.as_user(user)
    asked: dict[str, Any] = {"verb": "cancel"} | ({} if q is None else {"q": q})
    for more in ({}, {"dry_run": True}):
        assert "everything=true" in (await call(shop, "POST", "/bulk", 422, json=asked | more))["detail"]
    assert "everything=true" in (await shop.post("/runs/bulk", 422, **asked, scope="all")).text
    assert (await shop.runtime.runs.count_by_state())[aj.RunState.CANCELED] == 0


async def test_every_run_is_changed_if_that_is_said(shop: Shop) -> None:
    await order.dispatch(Order(id=1), delay=60)
    asked = {"verb": "cancel", "everything": True}
    assert await call(shop, "POST", "/bulk", json=asked | {"dry_run": True}) == {"matched": 1}
    page = await shop.text("/runs/bulk", verb="cancel", scope="all", q="")
    assert 'name="everything"' in page
    await shop.post("/runs/bulk", verb="cancel", scope="all", q="", everything="true")
    while not (await shop.runtime.runs.count_by_state())[aj.RunState.CANCELED]:
        await asyncio.sleep(0.02)


async def test_a_queue_is_set(shop: Shop) -> None:
    queue = await call(shop, "PATCH", "/queues/orders", json={"is_paused": True, "reason": "full", "concurrency": 2})
    assert (queue["is_paused"], queue["concurrency"]) == (True, 2)
    await call(shop, "PATCH", "/queues/orders", json={"is_paused": False, "concurrency": 0})
    [queue] = [one for one in await call(shop, "GET", "/queues") if one["name"] == "orders"]
    assert (queue["is_paused"], queue["concurrency"]) == (False, None)


async def test_queues_tell_an_autoscaler_what_is_due_now(shop: Shop) -> None:
    await shop.runtime.queues.pause("orders")
    for delay in (0, 0, 3600):
        await order.dispatch(Order(id=1), delay=delay)
    [queue] = [one for one in await call(shop, "GET", "/queues") if one["name"] == "orders"]
    assert (queue["waiting"], queue["ready"], queue["running"]) == (3, 2, 0)
    assert queue["oldest_age"] > 0


async def test_a_limit_is_set(shop: Shop) -> None:
    asked = {"key": "tenant=acme", "rate": 10, "per": 2.5, "reason": "too many"}
    limit = await call(shop, "PUT", "/limits", json=asked)
    assert (limit["key"], limit["rule"]["rate"], limit["reason"]) == ("tenant=acme", [10, 2.5], "too many")
    assert [one["key"] for one in await call(shop, "GET", "/limits")] == ["tenant=acme"]
    assert (await call(shop, "PUT", "/limits", json={"key": "tenant=acme"}))["is_set"] is False
    assert await call(shop, "GET", "/limits") == []


@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("GET", "/runs/nonsense", None, 404),
        ("GET", "/runs?limit=0", None, 422),
        ("GET", "/runs?q=since:soon", None, 422),
        ("GET", "/operations/99", None, 404),
        ("POST", "/runs", b"{", 422),
        ("POST", "/runs", b'{"job": "shop:nothing"}', 404),
        ("POST", "/runs", b'{"job": "shop:order", "payload": {"id": "x"}}', 422),
        ("POST", "/runs", b'{"job": "shop:order", "colour": 1}', 422),
        ("POST", "/bulk", b'{"verb": "paint", "q": ""}', 422),
        ("PATCH", "/queues/nowhere", b'{"is_paused": true}', 404),
        ("PATCH", "/queues/orders", b"{}", 422),
    ],
)
async def test_a_problem_says_what_is_wrong(
    shop: Shop, method: str, path: str, body: bytes | None, status: int
) -> None:
    assert (await call(shop, method, path, status, content=body))["detail"]


async def test_whatever_the_document_allows_is_answered(shop: Shop) -> None:
    """Random requests, made from the document, get a success or a problem, never an error of the server."""
    document = await call(shop, "GET", "/openapi.json")
    assert document["servers"] == [{"url": BASE}]
    run = await shop.over(-1)
    dice = random.Random(7)
    schemas = document["components"]["schemas"]
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            for _ in range(12):
                where = path.replace("{id}", dice.choice([run.id, "1", "é"])).replace("{name}", "orders")
                for parameter in operation["parameters"]:
                    if parameter["name"] == "verb":
                        where = where.replace("{verb}", dice.choice(parameter["schema"]["enum"]))
                body = operation.get("requestBody")
                value = body and some(resolved(body["content"]["application/json"]["schema"], schemas), dice)
                answer = await shop.browser.request(method.upper(), BASE + where, json=value)
                assert answer.status_code < 500, (method, where, value, answer.text)
                told = operation["responses"].get(str(answer.status_code), operation["responses"]["default"])
                [content] = told["content"].values()
                check(answer.json(), content["schema"] | {"components": document["components"]})


def resolved(schema: dict[str, Any], known: dict[str, Any]) -> dict[str, Any]:
    return known[schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema


def some(schema: dict[str, Any], dice: random.Random) -> Any:
    """A value that fits the schema."""
    if "anyOf" in schema:
        return some(dice.choice(schema["anyOf"]), dice)
    if "enum" in schema:
        return dice.choice(schema["enum"])
    match schema.get("type"):
        case "object":
            wanted = schema.get("required", ())
            chosen = {name: one for name, one in schema["properties"].items() if name in wanted or dice.random() < 0.5}
            return {name: some(one, dice) for name, one in chosen.items()}
        case "array":
            return [some(schema["items"], dice) for _ in range(dice.randint(0, 2))]
        case "string":
            return dice.choice(["", "shop:order", "state:succeeded", "5m", "<b>", "é\u0000"])
        case "integer" | "number":
            return dice.choice([1, 9])
        case "boolean":
            return dice.random() < 0.5
        case "null":
            return None
        case _:
            return dice.choice([None, {"id": 3}, [], "text"])


async def test_the_dashboard_needs_an_open_runtime(shop: Shop) -> None:
    await shop.runtime.close()
    assert "not open" in (await call(shop, "GET", "/runs", 503))["detail"]
    async with shop.runtime.client():
        assert isinstance(await call(shop, "GET", "/runs"), dict)
