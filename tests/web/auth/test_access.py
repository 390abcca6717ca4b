"""Tests for authentication and authorization."""

from __future__ import annotations

import asyncio
from hashlib import sha256
from pathlib import Path

import httpx
import pytest
from fastapi import FastAPI
from sqlalchemy import text
from starlette.requests import Request
from starlette.types import Message, Receive, Scope, Send

import actorjobs as aj
from actorjobs.web import Dashboard, Tokens, User
from actorjobs.web import _app as dashboard
from actorjobs.web._auth.permissions import local_user
from tests.web.conftest import SECRET, TOKENS, Order, Shop, order, slow

HTMX = "a0abb04f2f45a1f89d1d4844023245537e5e6014c87b144553e0607b4cc32130"
"""The SHA-256 digest of dist/htmx.min.js in htmx.org 4.0.1 on npm."""


async def test_unauthenticated_requests_get_the_sign_in_page(shop: Shop) -> None:
    del shop.browser.headers["authorization"]
    for path in ("/", "/runs", "/live", "/audit"):
        assert 'name="token"' in await shop.text(path, 401)
    assert (await shop.browser.get("/ops/jobs/api/v1/runs")).json()["status"] == 401
    assert 'name="token"' in (await shop.post("/signin", 401, token="token-of-eve-0123")).text
    assert 'name="to" value="/ops/jobs/runs?q=tag%3Aa"' in await shop.text("/runs", 401, q="tag:a")
    redirects = {"/ops/jobs/runs?q=a": "/ops/jobs/runs?q=a", "//evil.test": "/ops/jobs/", "x": "/ops/jobs/"}
    for to, location in redirects.items():
        assert (await shop.post("/signin", token="token-of-ann-0123", to=to)).headers["location"] == location
    response = await shop.post("/signin", token="token-of-ann-0123")
    cookie = response.headers["set-cookie"]
    assert all(attribute in cookie for attribute in ("HttpOnly", "SameSite=lax", "Path=/ops/jobs"))
    await shop.text("/")
    await shop.post("/signout")
    await shop.text("/", 401)


@pytest.mark.slow
async def test_expired_session_returns_to_the_page_without_applying_the_change(shop: Shop) -> None:
    del shop.browser.headers["authorization"]
    shop.browser.headers["referer"] = "http://test/ops/jobs/queues?a=b"
    text = (await shop.post("/queues/orders/pause", 401)).text
    assert "your change was not applied" in text
    assert 'name="to" value="/ops/jobs/queues?a=b"' in text
    shop.browser.headers["referer"] = "http://elsewhere.test//evil.test/"
    assert 'name="to" value="/ops/jobs/"' in (await shop.post("/queues/orders/pause", 401)).text


@pytest.mark.slow
async def test_viewer_sees_no_payloads_and_changes_nothing(shop: Shop) -> None:
    run = await shop.finished_run(-1)
    shop.as_user("bob")
    page = await shop.text(f"/runs/{run.id}")
    assert "ValueError" in page
    assert not [fragment for fragment in ("order -1", "example.org", SECRET, "do-retry") if fragment in page]
    assert "order -1" not in await shop.text("/errors")
    for search in ("payload.id:-1", "example.org"):  # Search results would reveal payload contents.
        assert "payloads" in await shop.text("/runs", 403, q=search)
    await shop.post(f"/runs/{run.id}/retry", 403)
    await shop.post("/queues/orders/pause", 403)
    await shop.text("/runs/bulk", 403, action="retry", scope="all")
    body = (await shop.browser.get(f"/ops/jobs/api/v1/runs/{run.id}")).json()
    [error] = body["errors"]
    assert (body["payload"], error["name"], error["message"], error["stack"]) == (None, "ValueError", "", "")


async def test_tenant_user_sees_only_the_runs_of_that_tenant(shop: Shop) -> None:
    visible = await shop.finished_run(1, tenant="acme")
    other = await shop.finished_run(2, tenant="other")
    shop.as_user("cat")
    await shop.text("/runs", 403, q="tenant:other")
    page = await shop.text("/runs")
    assert (visible.id in page, other.id in page) == (True, False)
    await shop.text(f"/runs/{visible.id}")
    await shop.text(f"/runs/{other.id}", 404)
    await shop.post(f"/runs/{other.id}/replay", 404)
    await shop.post("/runs/bulk", 404, action="delete", id=other.id)
    for path in ("/queues", "/limits", "/workers", "/jobs", "/batches", "/audit"):
        await shop.text(path, 403)
    body = {"job": "shop:order", "payload": {"id": 3}}
    assert (await shop.browser.post("/ops/jobs/api/v1/runs", json=body | {"tenant": "x"})).status_code == 403
    dispatched = await shop.browser.post("/ops/jobs/api/v1/runs", json=body)
    assert (await shop.runtime.runs.get(dispatched.json()["id"])).tenant == "acme"


@pytest.mark.slow
async def test_run_page_reveals_nothing_about_other_tenants(shop: Shop) -> None:
    """This covers child runs and runs that hold the limit that the run is waiting for."""
    await shop.runtime.limits.set("job=shop:slow", concurrency=1)
    parent = await slow.options(tenant="acme", delay=3600).dispatch()
    envelopes = [
        order.envelope(Order(id=n, email=f"{name}@shop.test"), tenant=name) for n, name in enumerate(("acme", "x"))
    ]
    for envelope in envelopes:
        await shop.runtime.dispatch(envelope.model_copy(update={"parent": parent.id}))
    other = await slow.options(tenant="x").dispatch()
    while (await other.run()).state is not aj.RunState.RUNNING:
        await asyncio.sleep(0.01)
    waiting = await slow.options(tenant="acme").dispatch()
    for user, sees_all in (("ann", True), ("cat", False)):
        shop.as_user(user)
        page = await shop.text(f"/runs/{parent.id}")
        assert ("acme@shop.test" in page, "x@shop.test" in page) == (True, sees_all)
        bodies = [await shop.text(f"/runs/{waiting.id}"), await shop.text(f"/api/v1/runs/{waiting.id}/explain")]
        assert [other.id in text for text in bodies] == [sees_all, sees_all]
    await other.cancel()


@pytest.mark.slow
async def test_blocked_run_does_not_name_a_dependency_of_another_tenant(shop: Shop) -> None:
    other = await order.options(tenant="x", delay=3600).dispatch(Order(id=1))
    waiting = await order.options(tenant="acme", after=other).dispatch(Order(id=2))
    for user, sees_all in (("ann", True), ("cat", False)):
        shop.as_user(user)
        for path in (f"/runs/{waiting.id}", f"/api/v1/runs/{waiting.id}/explain"):
            text = await shop.text(path)
            assert ("blocked" in text, other.id in text) == (True, sees_all)


async def test_cross_origin_requests_are_rejected(shop: Shop) -> None:
    run = await order.dispatch(Order(id=1), delay=60)
    for headers in ({"sec-fetch-site": "cross-site"}, {"sec-fetch-site": "same-site"}, {"origin": "https://evil.test"}):
        for path in (f"/runs/{run.id}/cancel", f"/api/v1/runs/{run.id}/cancel"):
            response = await shop.browser.post(f"/ops/jobs{path}", headers=headers)
            assert response.status_code == 403
    assert (await run.run()).state is aj.RunState.SCHEDULED


async def test_link_from_another_site_opens_its_page_but_changes_nothing(shop: Shop) -> None:
    run = await order.dispatch(Order(id=1), delay=60)
    del shop.browser.headers["authorization"]
    await shop.post("/signin", token="token-of-ann-0123")
    shop.browser.headers["sec-fetch-site"] = "cross-site"
    assert run.id in await shop.text(f"/runs/{run.id}")
    await shop.text(f"/runs/{run.id}/cancel", 405)
    await shop.post(f"/runs/{run.id}/cancel", 403)
    assert (await run.run()).state is aj.RunState.SCHEDULED

    response = await shop.browser.get("/ops/jobs/signin", params={"token": "token-of-bob-0123"})
    assert (response.status_code, response.headers.get("set-cookie")) == (303, None)  # Ann stays signed in.


@pytest.mark.slow
async def test_every_response_has_a_strict_content_security_policy(shop: Shop) -> None:
    for path in ("/", "/static/app.js", "/api/v1/runs", "/nowhere"):
        headers = (await shop.browser.get(f"/ops/jobs{path}")).headers
        assert "default-src 'none'" in headers["content-security-policy"]
        assert "unsafe" not in headers["content-security-policy"]


@pytest.mark.slow
async def test_rejects_an_oversized_request_body(shop: Shop) -> None:
    run = await order.dispatch(Order(id=1), delay=60)
    assert "must not exceed" in (await shop.post(f"/runs/{run.id}/cancel", 413, reason="x" * 10_000_000)).text
    assert (await run.run()).state is aj.RunState.SCHEDULED


@pytest.mark.slow
@pytest.mark.parametrize(("length", "status", "lines"), [(b"100", 400, 1), (b"10000000", 413, 0)])
async def test_handles_a_disconnect_before_the_body_arrives(
    shop: Shop, caplog: pytest.LogCaptureFixture, length: bytes, status: int, lines: int
) -> None:
    sent: list[Message] = []

    async def receive() -> Message:
        return {"type": "http.disconnect"}

    async def send(message: Message) -> None:
        sent.append(message)

    headers = [(b"host", b"test"), (b"content-length", length)]
    scope = {"type": "http", "method": "POST", "path": "/signin", "query_string": b"", "headers": headers}
    await Dashboard(shop.runtime, authorize=Tokens(TOKENS))(scope, receive, send)
    assert (sent[0]["status"], caplog.text.count("was aborted")) == (status, lines)


@pytest.mark.parametrize(("host", "is_local"), [("127.0.0.1:8090", True), ("[::1]:1", True), ("evil.test", False)])
def test_local_user_requires_a_loopback_host_and_no_proxy(host: str, is_local: bool) -> None:
    headers = [(b"host", host.encode())]
    assert (local_user(Request({"type": "http", "headers": headers})) is not None) is is_local
    headers.append((b"x-forwarded-for", b"203.0.113.7"))  # Added by a local proxy.
    assert local_user(Request({"type": "http", "headers": headers})) is None


@pytest.mark.slow
async def test_can_be_mounted_in_fastapi_behind_a_proxy(shop: Shop) -> None:
    app = FastAPI()
    app.mount("/jobs", Dashboard(shop.runtime, authorize=lambda request: User(name="ann", role="operator")))
    transport = httpx.ASGITransport(app, root_path="/shop")  # as with `uvicorn --root-path /shop`
    async with httpx.AsyncClient(transport=transport, base_url="http://test/shop/jobs") as browser:
        page = await browser.get("/runs")
        assert 'href="/shop/jobs/static/app.css"' in page.text
        assert '<a href="/shop/jobs/runs" aria-current="page">' in page.text
        assert (await browser.get("/static/app.css")).status_code == 200


@pytest.mark.slow
async def test_authorize_function_can_deny_access(shop: Shop) -> None:
    async def deny(request: Request) -> User | None:
        return None

    site = Dashboard(shop.runtime, authorize=deny)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(site), base_url="http://test") as browser:
        assert (await browser.get("/")).status_code == 403


def test_tokens_are_read_from_a_file(tmp_path: Path) -> None:
    path = tmp_path / "tokens.toml"
    path.write_text('[ann]\ntoken = "0123456789abcdef"\npermissions = ["view"]\ntenants = ["acme"]\n')
    assert Tokens.read(path).user("0123456789abcdef") == User(name="ann", permissions=["view"], tenants=["acme"])
    for content, expected in {
        '[ann]\ntoken = "short"\n': "at least 16",
        '[ann]\ntoken = "0123456789abcdef"\npermissions = ["fly"]\n': "Unknown permission 'fly'",
        '[ann]\ntoken = "0123456789abcdef"\ntennant = "acme"\n': "Unknown key 'tennant'",
        '[a]\ntoken = "0123456789abcdef"\n[b]\ntoken = "0123456789abcdef"\n': "have the same token",
        '[ann]\ntoken = "0123456789abcde"\n': "at least 16",
        '[ann]\ntoken = "0123456789abcdef"\nrole = "boss"\n': r"Invalid user \[ann\]",
        "[ann]\n": "Cannot read tokens",
        "nonsense": "Cannot read tokens",
    }.items():
        path.write_text(content)
        with pytest.raises(aj.InvalidOption, match=expected):
            Tokens.read(path)


def test_rejects_invalid_dashboard_options(shop: Shop) -> None:
    with pytest.raises(aj.InvalidOption, match="authorize"):
        Dashboard(shop.runtime, authorize=None)  # type: ignore[arg-type]
    with pytest.raises(aj.InvalidOption, match="trace_id"):
        Dashboard(shop.runtime, authorize=local_user, trace_url="https://traces.test")


@pytest.mark.slow
async def test_payloads_are_redacted_without_the_application_or_a_worker(shop: Shop) -> None:
    run = await shop.finished_run(1)
    store = shop.runtime.store.url
    for is_known in (True, False):
        async with aj.Runtime(store=store).client() as client:
            if not is_known:
                async with client.store.engine.begin() as connection:
                    await connection.execute(text("DELETE FROM actorjobs_workers"))
            transport = httpx.ASGITransport(Dashboard(client, authorize=local_user))
            async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as browser:
                page = (await browser.get(f"/runs/{run.id}")).text
                assert ("secret fields are unknown" in page, "example.org" in page) == (not is_known, is_known)
                assert SECRET not in page


def test_assets_are_small_and_htmx_is_unmodified() -> None:
    directory = Path(dashboard.__file__).with_name("static")
    assert sum(path.stat().st_size for path in directory.iterdir()) < 100_000
    assert sha256((directory / "htmx-4.0.1.min.js").read_bytes()).hexdigest() == HTMX


@pytest.mark.slow
async def test_can_be_mounted_in_litestar(shop: Shop) -> None:
    mounted = Dashboard(shop.runtime, authorize=lambda request: User(name="ann", role="operator"))

    async def call_like_litestar(scope: Scope, receive: Receive, send: Send) -> None:
        path = scope["path"].removeprefix("/ops/jobs").rstrip("/") + "/"
        await mounted({**scope, "path": path, "litestar_app": None}, receive, send)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(call_like_litestar), base_url="http://test") as http:
        for path in ("/ops/jobs", "/ops/jobs/runs?state=queued"):
            assert 'href="/ops/jobs/runs"' in (await http.get(path)).text
