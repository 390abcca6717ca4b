"""The Tenants page and `GET /tenants`."""

from __future__ import annotations

import html
import re
from collections.abc import AsyncGenerator
from datetime import datetime
from typing import Any

import httpx
import pytest

import actorjobs as aj
from actorjobs._jobs.options.limits import Rule
from actorjobs._runtime.internals import get_store
from actorjobs.web import Dashboard, User
from tests.web.conftest import MARKUP, Order, make_browser, order, slow

USERS = {
    "operator": User(name="operator", role="operator"),
    "viewer": User(name="viewer", role="viewer"),
    "acme": User(name="acme", role="operator", tenants=["acme"]),
    "queue": User(name="queue", role="operator", queues=["slow"]),
    "job": User(name="job", role="operator", jobs=["shop:order"]),
    "nothing": User(name="nothing", role="operator", tenants=[]),
    "no queues": User(name="no queues", role="operator", queues=[]),
}


@pytest.fixture(autouse=True)
def lasting_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs.web._cache.RECENT_SECONDS", float("inf"))


@pytest.fixture
async def runtime(runs_url: str, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    async with aj.Runtime(store=runs_url, jobs=[order, slow], clock=clock).client() as runtime:
        await runtime.dispatch(slow.options(tenant="globex"))
        await runtime.dispatch(slow.options(tenant="globex"))
        await runtime.dispatch(order.options(tenant="acme"), Order(id=1))
        yield runtime


@pytest.fixture
def browser(runtime: aj.Runtime) -> httpx.AsyncClient:
    return make_browser(Dashboard(runtime, authorize=lambda request: USERS[request.headers.get("user", "operator")]))


async def list_tenants(browser: httpx.AsyncClient, user: str = "operator") -> dict[str, Any]:
    response = await browser.get("/api/v1/tenants", headers={"user": user})
    return {tenant["name"]: tenant for tenant in response.json()["tenants"]}


async def change(browser: httpx.AsyncClient, action: str, tenant: str = "acme", **form: str) -> None:
    response = await browser.post(f"/tenants/{action}", data={"tenant": tenant, **form})
    assert response.status_code == 303, response.text


async def test_counts_are_shared_but_a_pause_shows_at_once(runtime: aj.Runtime, browser: httpx.AsyncClient) -> None:
    assert "Runs were counted" in (await browser.get("/tenants")).text
    await runtime.dispatch(slow.options(tenant="acme"))
    await runtime.limits.pause("tenant=acme")
    for user in ("operator", "viewer", "acme"):
        acme = (await list_tenants(browser, user))["acme"]
        assert (acme["ready"], acme["rule"]["is_paused"]) == (1, True)
    with aj.tenant("acme"):
        assert (await list_tenants(browser))["acme"]["ready"] == 1


async def test_pause_and_cap_are_changed_separately(runtime: aj.Runtime, browser: httpx.AsyncClient) -> None:
    async def read() -> tuple[Rule, str | None]:
        [limit] = await runtime.limits.list()
        return limit.rule, limit.reason

    await change(browser, "pause", reason="unpaid")
    await change(browser, "set", concurrency="2", rate="", per="", reason="")
    await change(browser, "set", concurrency="", rate="5", per="60")
    await change(browser, "set", concurrency="", rate="", per="")
    assert await read() == (Rule(is_paused=True, concurrency=2, rate=(5, 60)), "unpaid")
    page = (await browser.get("/tenants")).text
    assert all(text in page for text in ("2 concurrent, 5 per 60 s", "Resume acme", "Remove cap of acme"))
    await change(browser, "uncap")
    assert await read() == (Rule(is_paused=True), "unpaid")
    await change(browser, "resume")
    assert await runtime.limits.list() == []
    entries = await runtime.audit.list()
    assert [entry.action for entry in entries] == ["resume", "clear", "set", "set", "pause"]
    assert {entry.tenant for entry in entries} == {"acme"}


@pytest.mark.parametrize(
    ("user", "names"),
    [("acme", {"acme"}), ("queue", {"globex"}), ("job", {"acme"}), ("nothing", set()), ("no queues", set())],
)
async def test_scope_hides_other_tenants(browser: httpx.AsyncClient, user: str, names: set[str]) -> None:
    await change(browser, "pause", "initech")
    await change(browser, "pause", "acme", reason="It delays globex.")
    assert set(await list_tenants(browser)) == {"acme", "globex", "initech"}
    assert set(await list_tenants(browser, user)) == names
    page = (await browser.get("/tenants", headers={"user": user})).text
    assert {name for name in ("acme", "globex", "initech") if name in page} == names


@pytest.mark.parametrize("user", ["viewer", "acme", "queue"])
async def test_controls_need_the_permission_and_no_scope(browser: httpx.AsyncClient, user: str) -> None:
    headers = {"user": user}
    assert "/tenants/" not in (await browser.get("/tenants", headers=headers)).text
    for action in ("pause", "resume", "set", "uncap"):
        assert (await browser.post(f"/tenants/{action}", data={"tenant": "acme"}, headers=headers)).status_code == 403


async def test_invalid_requests_change_nothing(runtime: aj.Runtime, browser: httpx.AsyncClient) -> None:
    headers = {"sec-fetch-site": "cross-site"}
    assert (await browser.post("/tenants/pause", data={"tenant": "acme"}, headers=headers)).status_code == 403
    for action, form in (("pause", {}), ("purge", {"tenant": "a"}), ("set", {"tenant": "a", "rate": "many"})):
        assert (await browser.post(f"/tenants/{action}", data=form)).status_code == 422
    for path in ("/tenants?offset=-1", "/api/v1/tenants?limit=0"):
        assert (await browser.get(path)).status_code == 422
    assert await runtime.limits.list() == []


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", [f"{MARKUP} a/b\\ \u201cc\u201d &q=#", "..", "x" * 128, "a=b"])
async def test_any_name_is_linked_and_paused(runtime: aj.Runtime, browser: httpx.AsyncClient, name: str) -> None:
    handle = await runtime.dispatch(slow.options(tenant=name))
    await change(browser, "pause", name)
    page = (await browser.get("/tenants")).text
    assert MARKUP not in page
    links = {html.unescape(text): href for href, text in re.findall(r'<a href="([^"]*)"><bdi>(.*?)</bdi>', page)}
    assert set(links) == {"acme", "globex", name}
    assert handle.id in (await browser.get(html.unescape(links[name]))).text
    assert (await list_tenants(browser))[name]["rule"]["is_paused"]


async def test_page_links_to_the_next_page(browser: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs.web._pages.tenants.PAGE_SIZE", 1)
    first = (await browser.get("/tenants")).text
    assert ("globex" in first, "acme" in first, 'href="/tenants?offset=1"' in first) == (True, False, True)
    last = (await browser.get("/tenants?offset=1")).text
    assert ("globex" in last, "acme" in last, "Next page" in last) == (False, True, False)


async def test_handler_pause_is_shown_without_a_resume_button(runs_url: str, clock: aj.VirtualClock) -> None:
    @aj.job("crm:sync", limits=aj.Concurrency(1, by="tenant", key="crm"))
    async def sync() -> None: ...

    async with aj.Runtime(store=runs_url, jobs=[sync], clock=clock).client() as runtime:
        browser = make_browser(Dashboard(runtime, authorize=lambda request: USERS["operator"]))
        await sync.options(tenant="acme", delay=600).dispatch()
        assert (await list_tenants(browser))["acme"]["handler_pauses"] == []
        await get_store(runtime).limits.pause([("crm=acme", 600)])
        [pause] = (await list_tenants(browser))["acme"]["handler_pauses"]
        [limit] = await get_store(runtime).limits.usage(["crm=acme"])
        assert (pause["limit"], datetime.fromisoformat(pause["until"])) == ("crm", limit.paused_until)
        page = (await browser.get("/tenants")).text
        assert "A handler has paused <bdi>crm</bdi> until" in page
        assert "Resume acme" not in page
