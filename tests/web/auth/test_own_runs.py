"""A user who may dispatch can read the runs that the same user dispatched, and no others."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import Any

import httpx
import pytest

import actorjobs as aj
from actorjobs.web import Dashboard, Tokens, User
from tests.conftest import MakeRuntime
from tests.web.conftest import SECRET, Order, make_browser, order

USERS = {
    "shop": User(name="shop", permissions=["dispatch"]),
    "rival": User(name="rival", permissions=["dispatch"]),
    "shop-rotated": User(name="shop", permissions=["dispatch"]),
    "shop-viewer": User(name="shop", permissions=["dispatch", "view"]),
    "shop-scoped": User(name="shop", permissions=["dispatch"], tenants=["acme"]),
    "shop-demoted": User(name="shop", permissions=["cancel"]),
}


@aj.job("own:once", unique=aj.Unique(["key"]))
async def once(key: int) -> None: ...


@aj.job("own:latest", unique=aj.Unique(["key"], on_conflict="replace"))
async def latest(key: int, text: str) -> None: ...


@dataclass(frozen=True)
class Api:
    runtime: aj.Runtime
    browser: httpx.AsyncClient

    async def request(
        self, user: str, method: str, path: str, key: str | None = None, **options: Any
    ) -> httpx.Response:
        headers = {"authorization": f"Bearer 0123456789abcdef-{user}"} | ({"idempotency-key": key} if key else {})
        return await self.browser.request(method, f"/api/v1{path}", headers=headers, **options)

    async def dispatch(self, user: str, job: str, payload: Any, key: str | None = None, **fields: Any) -> str:
        response = await self.request(user, "POST", "/runs", key, json={"job": job, "payload": payload, **fields})
        assert response.status_code == 200, response.text
        return str(response.json()["id"])

    async def readers(self, run_id: str) -> list[str]:
        return [user for user in ("shop", "rival") if (await self.request(user, "GET", f"/runs/{run_id}")).is_success]


@pytest.fixture
async def api(make_runtime: MakeRuntime) -> AsyncGenerator[Api]:
    tokens = Tokens({f"0123456789abcdef-{token}": user for token, user in USERS.items()})
    async with make_runtime(order, once, latest) as runtime:
        yield Api(runtime, make_browser(Dashboard(runtime, authorize=tokens)))


async def test_dispatcher_reads_the_state_and_redacted_result(api: Api) -> None:
    run_id = await api.dispatch("shop", "shop:order", {"id": 7, "pin": SECRET})
    await api.runtime.runs.wait(run_id, 60)
    for user in ("shop", "shop-rotated", "shop-viewer"):
        run = (await api.request(user, "GET", f"/runs/{run_id}")).json()
        assert (run["state"], run["result"], run["payload"]) == ("succeeded", {"total": 7, "code": "••••••"}, None)
    for user, status in (("rival", 404), ("shop-scoped", 404), ("shop-demoted", 403)):
        assert (await api.request(user, "GET", f"/runs/{run_id}")).status_code == status
    for path in ("/runs", "/counts", f"/runs/{run_id}/history", f"/runs/{run_id}/explain"):
        assert (await api.request("shop", "GET", path)).status_code == 403
    history = await api.runtime.runs.history(run_id)
    assert [entry.event for entry in history] == ["accepted", "started", "succeeded"]
    assert history[0].detail == {"by": "shop"}


@pytest.mark.slow
async def test_retry_keeps_access_and_replay_grants_none(api: Api) -> None:
    run_id = await api.dispatch("shop", "shop:order", {"id": -1})
    await api.runtime.runs.wait(run_id, 60)
    [error] = (await api.request("shop", "GET", f"/runs/{run_id}")).json()["errors"]
    assert (error["name"], error["message"], error["stack"]) == ("ValueError", "", "")
    with aj.acting_as("rival"):
        await api.runtime.runs.retry(run_id)
    assert await api.readers(run_id) == ["shop"]
    await api.runtime.runs.wait(run_id, 60)
    assert await api.readers((await api.runtime.runs.replay(run_id, payload={"id": 1})).id) == []


@pytest.mark.slow
async def test_other_runs_appear_not_to_exist(api: Api) -> None:
    claims = {"dispatched_by": "shop", "by": "shop"}
    with aj.acting_as("shop", via="api"):
        other = await order.dispatch(Order(id=1), meta=claims)
    await other.result(timeout=60)
    assert (await api.request("shop-viewer", "GET", f"/runs/{other.id}")).json()["result"] is None
    hidden = await api.request("shop", "GET", f"/runs/{other.id}")
    await api.runtime.runs.delete(other.id)
    assert (hidden.status_code, hidden.text) == (404, (await api.request("shop", "GET", f"/runs/{other.id}")).text)

    assert await api.readers(await api.dispatch("rival", "shop:order", {"id": 1, **claims})) == ["rival"]
    for field in ({"dispatched_by": "shop"}, {"meta": claims}, {"id": other.id}):
        response = await api.request(
            "rival", "POST", "/runs", json={"job": "shop:order", "payload": {"id": 1}, **field}
        )
        assert response.status_code == 422


@pytest.mark.slow
@pytest.mark.parametrize(("job", "payload", "key"), [("shop:order", {"id": 1}, "k"), ("own:once", {"key": 1}, None)])
async def test_duplicate_dispatch_grants_no_access(api: Api, job: str, payload: Any, key: str | None) -> None:
    [run_id] = {await api.dispatch(user, job, payload, key, delay=3600) for user in ("shop", "rival", "shop")}
    assert await api.readers(run_id) == ["shop"]


@pytest.mark.slow
async def test_replaced_run_belongs_to_neither_dispatcher(api: Api) -> None:
    async def dispatch(user: str, key: int) -> str:
        if user == "code":
            return (await latest.options(delay=3600).dispatch(key, user)).id
        return await api.dispatch(user, "own:latest", {"key": key, "text": user}, delay=3600)

    cases = {"shop shop": ["shop"], "shop rival": [], "shop rival shop": [], "shop code": [], "code shop": []}
    for key, (users, readers) in enumerate(cases.items()):
        [run_id] = {await dispatch(user, key) for user in users.split()}
        assert await api.readers(run_id) == readers, users
