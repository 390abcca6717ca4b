"""Tests for the HTTP API."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest
from jsonschema import validate as check

import actorjobs as aj
from tests.web.conftest import SECRET, Order, Shop, approve, order

BASE = "/ops/jobs/api/v1"


async def call(shop: Shop, method: str, path: str, status: int = 200, **options: Any) -> Any:
    response = await shop.browser.request(method, BASE + path, **options)
    assert response.status_code == status, response.text
    if status != 200:
        assert response.headers["content-type"] == "application/problem+json"
        assert response.json()["status"] == status
    return response.json()


async def test_run_is_dispatched_inspected_and_replayed(shop: Shop) -> None:
    body = {"job": "shop:order", "payload": {"id": 7, "pin": SECRET}, "tags": ["web"]}
    dispatched = await call(shop, "POST", "/runs", json=body, headers={"idempotency-key": "order-7"})
    duplicate = await call(shop, "POST", "/runs", json=body, headers={"idempotency-key": "order-7"})
    assert duplicate == {"id": dispatched["id"], "existing": True}
    await shop.runtime.runs.wait(dispatched["id"], 60)
    run = await call(shop, "GET", f"/runs/{dispatched['id']}")
    assert (run["state"], run["tags"], run["payload"]["pin"]) == ("succeeded", ["web"], "••••••")
    assert run["result"] == {"total": 7, "code": "••••••"}
    assert (await call(shop, "GET", f"/runs/{dispatched['id']}/history"))[0]["event"] == "accepted"
    assert (await call(shop, "GET", f"/runs/{dispatched['id']}/explain"))["status"] == "succeeded"
    path = f"/runs/{dispatched['id']}/replay"
    edit = {"payload": {"id": 8}, "reason": "wrong number"}
    await call(shop, "POST", path, 409, json=edit)
    new = await call(shop, "POST", path, json=edit | {"again": True})
    assert (await shop.runtime.runs.wait(new["id"], 60)).result["total"] == 8


@pytest.mark.slow
async def test_message_resumes_a_waiting_run(shop: Shop) -> None:
    run = await approve.dispatch()
    await call(shop, "POST", f"/runs/{run.id}/messages", 422, json={"name": ""})
    await call(shop, "POST", f"/runs/{run.id}/messages", json={"name": "approval", "value": True})
    assert (await shop.runtime.runs.wait(run.id, 60)).state == "succeeded"
    await call(shop, "POST", f"/runs/{run.id}/messages", 409, json={"name": "approval", "value": True})
    shop.as_user("bob")
    await call(shop, "POST", f"/runs/{run.id}/messages", 403, json={"name": "approval", "value": True})


@pytest.mark.slow
async def test_runs_are_listed_in_pages(shop: Shop) -> None:
    ids = [(await order.dispatch(Order(id=n), delay=60)).id for n in range(5)]
    listed: list[str] = []
    cursor = None
    while True:
        query = {"q": "queue:orders", "limit": "2"} | ({"cursor": cursor} if cursor else {})
        page = await call(shop, "GET", "/runs", params=query)
        listed += [run["id"] for run in page["runs"]]
        cursor = page["cursor"]
        if cursor is None:
            break
    assert listed == ids[::-1]


@pytest.mark.slow
async def test_counts_cover_only_runs_in_the_users_scope(shop: Shop) -> None:
    for tenant in ("acme", "acme", "other"):
        await order.dispatch(Order(id=1, pin=SECRET), delay=60, tenant=tenant)
    expected = {"states": {"scheduled": 3}, "queues": {"orders": 3}, "jobs": {"shop:order": 3}, "is_exact": True}
    for search in ("", "job:shop", "hunter", "payload.id:2"):  # Counts must not leak secrets.
        assert await call(shop, "GET", "/counts", params={"q": search}) == expected | {
            "tenants": {"acme": 2, "other": 1}
        }
    assert (await call(shop, "GET", "/counts", params={"q": "tenant:other"}))["tenants"] == {"other": 1}
    shop.as_user("cat")
    assert (await call(shop, "GET", "/counts"))["tenants"] == {"acme": 2}


@pytest.mark.slow
async def test_bulk_action_runs_in_the_background(shop: Shop) -> None:
    for number in range(4):
        await order.dispatch(Order(id=number), delay=60)
    body = {"action": "cancel", "q": "queue:orders", "reason": "stock is empty"}
    assert await call(shop, "POST", "/bulk", json=body | {"dry_run": True}) == {"matched": 4, "notes": []}
    started = await call(shop, "POST", "/bulk", json=body)
    while not (operation := await call(shop, "GET", f"/operations/{started['operation']}"))["is_finished"]:
        await asyncio.sleep(0.02)
    assert (operation["runs"], operation["total"], operation["error"]) == (4, 4, None)


@pytest.mark.slow
@pytest.mark.parametrize("user", ["ann", "cat"])
@pytest.mark.parametrize("q", [None, "", " \n", 'job:""', '""'])
async def test_bulk_action_on_every_run_requires_confirmation(shop: Shop, user: str, q: str | None) -> None:
    """An unset variable in a script must not delete all runs, nor all runs of a tenant."""
    await order.dispatch(Order(id=1), delay=60, tenant="acme")
    shop.as_user(user)
    body: dict[str, Any] = {"action": "cancel"} | ({} if q is None else {"q": q})
    for options in ({}, {"dry_run": True}):
        assert "everything=true" in (await call(shop, "POST", "/bulk", 422, json=body | options))["detail"]
    assert "everything=true" in (await shop.post("/runs/bulk", 422, **body, scope="all")).text
    assert (await shop.runtime.runs.counts()).states[aj.RunState.CANCELED] == 0


@pytest.mark.slow
async def test_confirmed_bulk_action_applies_to_every_run(shop: Shop) -> None:
    await order.dispatch(Order(id=1), delay=60)
    body = {"action": "cancel", "everything": True}
    assert await call(shop, "POST", "/bulk", json=body | {"dry_run": True}) == {"matched": 1, "notes": []}
    page = await shop.text("/runs/bulk", action="cancel", scope="all", q="")
    assert 'name="everything"' in page
    await shop.confirm("/runs/bulk", action="cancel", scope="all", q="", everything="true")
    while not (await shop.runtime.runs.counts()).states[aj.RunState.CANCELED]:
        await asyncio.sleep(0.02)


@pytest.mark.slow
async def test_queue_settings_can_be_updated(shop: Shop) -> None:
    queue = await call(shop, "PATCH", "/queues/orders", json={"is_paused": True, "reason": "full", "concurrency": 2})
    assert (queue["is_paused"], queue["concurrency"]) == (True, 2)
    await call(shop, "PATCH", "/queues/orders", json={"is_paused": False, "concurrency": 0})
    [queue] = [item for item in await call(shop, "GET", "/queues") if item["name"] == "orders"]
    assert (queue["is_paused"], queue["concurrency"]) == (False, None)


@pytest.mark.slow
async def test_queues_report_ready_runs_for_autoscalers(shop: Shop) -> None:
    await shop.runtime.queues.pause("orders")
    for delay in (0, 0, 3600):
        await order.dispatch(Order(id=1), delay=delay)
    [queue] = [item for item in await call(shop, "GET", "/queues") if item["name"] == "orders"]
    assert (queue["waiting"], queue["ready"], queue["running"]) == (3, 2, 0)
    assert queue["oldest_age"] > 0


@pytest.mark.slow
async def test_limit_can_be_set_and_cleared(shop: Shop) -> None:
    body = {"key": "tenant=acme", "rate": 10, "per": 2.5, "reason": "too many"}
    limit = await call(shop, "PUT", "/limits", json=body)
    assert (limit["key"], limit["rule"]["rate"], limit["reason"]) == ("tenant=acme", [10, 2.5], "too many")
    assert [item["key"] for item in await call(shop, "GET", "/limits")] == ["tenant=acme"]
    assert (await call(shop, "PUT", "/limits", json={"key": "tenant=acme"}))["is_set"] is False
    assert await call(shop, "GET", "/limits") == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "path", "body", "status"),
    [
        ("GET", "/runs/nonsense", None, 404),
        ("GET", "/runs?state=queued", None, 422),
        ("GET", "/runs?q=a&q=b", None, 422),
        ("GET", "/queues?name=mail", None, 422),
        ("GET", "/runs?limit=0", None, 422),
        ("GET", "/runs?q=since:soon", None, 422),
        ("GET", "/operations/99", None, 404),
        ("POST", "/runs", b"{", 422),
        ("POST", "/runs", b'{"job": "shop:nothing"}', 404),
        ("POST", "/runs", b'{"job": "shop:order", "payload": {"id": "x"}}', 422),
        ("POST", "/runs", b'{"job": "shop:order", "color": 1}', 422),
        ("POST", "/bulk", b'{"action": "paint", "q": ""}', 422),
        ("PATCH", "/queues/nowhere", b'{"is_paused": true}', 404),
        ("PATCH", "/queues/orders", b"{}", 422),
    ],
)
async def test_errors_are_returned_as_problem_details(
    shop: Shop, method: str, path: str, body: bytes | None, status: int
) -> None:
    assert (await call(shop, method, path, status, content=body))["detail"]


@pytest.mark.slow
async def test_responses_match_the_openapi_document(shop: Shop) -> None:
    """Random requests that match the document never cause a server error."""
    document = await call(shop, "GET", "/openapi.json")
    assert document["servers"] == [{"url": BASE}]
    run = await shop.finished_run(-1)
    rng = random.Random(7)
    schemas = document["components"]["schemas"]
    for path, methods in document["paths"].items():
        for method, operation in methods.items():
            for _ in range(12):
                url = path.replace("{id}", rng.choice([run.id, "1", "é"])).replace("{name}", "orders")
                for parameter in operation["parameters"]:
                    if (parameter["in"], parameter["name"]) == ("path", "action"):
                        url = url.replace("{action}", rng.choice(parameter["schema"]["enum"]))
                body = operation.get("requestBody")
                value = body and generate_value(
                    resolve_schema(body["content"]["application/json"]["schema"], schemas), rng
                )
                response = await shop.browser.request(method.upper(), BASE + url, json=value)
                assert response.status_code < 500, (method, url, value, response.text)
                documented = operation["responses"].get(str(response.status_code), operation["responses"]["default"])
                [content] = documented["content"].values()
                check(response.json(), content["schema"] | {"components": document["components"]})


@pytest.mark.slow
async def test_openapi_descriptions_contain_no_docstring_syntax(shop: Shop) -> None:
    schemas = (await call(shop, "GET", "/openapi.json"))["components"]["schemas"]
    for name, schema in schemas.items():
        for part in (schema, *schema.get("properties", {}).values()):
            for fragment in ("Attributes:", "Example:", "`None`", "`True`", "`False`", "DEAD_LETTERED"):
                assert fragment not in part.get("description", ""), name
    assert schemas["Run"]["properties"]["state"]["description"]
    assert any("null" in field.get("description", "") for field in schemas["Run"]["properties"].values())
    assert "\n- `queued`: Ready for a worker to claim.\n" in schemas["RunState"]["description"]


def resolve_schema(schema: dict[str, Any], schemas: dict[str, Any]) -> dict[str, Any]:
    return schemas[schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema


def generate_value(schema: dict[str, Any], rng: random.Random) -> Any:
    """Return a random value that matches the schema."""
    if "anyOf" in schema:
        return generate_value(rng.choice(schema["anyOf"]), rng)
    if "enum" in schema:
        return rng.choice(schema["enum"])
    match schema.get("type"):
        case "object":
            required = schema.get("required", ())
            properties = {
                name: subschema
                for name, subschema in schema["properties"].items()
                if name in required or rng.random() < 0.5
            }
            return {name: generate_value(subschema, rng) for name, subschema in properties.items()}
        case "array":
            return [generate_value(schema["items"], rng) for _ in range(rng.randint(0, 2))]
        case "string":
            return rng.choice(["", "shop:order", "state:succeeded", "5m", "<b>", "é\u0000"])
        case "integer" | "number":
            return rng.choice([1, 9])
        case "boolean":
            return rng.random() < 0.5
        case "null":
            return None
        case _:
            return rng.choice([None, {"id": 3}, [], "text"])


@pytest.mark.slow
async def test_dashboard_requires_an_open_runtime(shop: Shop) -> None:
    await shop.runtime.close()
    assert "not open" in (await call(shop, "GET", "/runs", 503))["detail"]
    async with shop.runtime.client():
        assert isinstance(await call(shop, "GET", "/runs"), dict)
