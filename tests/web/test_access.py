"""Who gets in, and what they may do."""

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
"""Of dist/htmx.min.js in htmx.org 4.0.1 on npm."""


async def test_without_a_token_nothing_is_seen(shop: Shop) -> None:
    del shop.browser.headers["authorization"]
    for path in ("/", "/runs", "/live", "/audit"):
        assert "Your token" in await shop.text(path, 401)
    assert (await shop.browser.get("/ops/jobs/api/v1/runs")).json()["status"] == 401
    assert "Your token" in (await shop.post("/signin", 401, token="token-of-eve-0123")).text
    assert 'name="to" value="/ops/jobs/runs?q=tag%3Aa"' in await shop.text("/runs", 401, q="tag:a")
    places = {"/ops/jobs/runs?q=a": "/ops/jobs/runs?q=a", "//evil.test": "/ops/jobs/", "x": "/ops/jobs/"}
    for to, place in places.items():
        assert (await shop.post("/signin", token="token-of-ann-0123", to=to)).headers["location"] == place
    answer = await shop.post("/signin", token="token-of-ann-0123")
    cookie = answer.headers["set-cookie"]
    assert all(word in cookie for word in ("HttpOnly", "SameSite=strict", "Path=/ops/jobs"))
    await shop.text("/")
    await shop.post("/signout")
    await shop.text("/", 401)


async def test_who_signs_in_again_comes_back_and_knows_that_nothing_was_changed(shop: Shop) -> None:
    del shop.browser.headers["authorization"]
    shop.browser.headers["referer"] = "http://test/ops/jobs/queues?a=b"
    text = (await shop.post("/queues/orders/pause", 401)).text
    assert "nothing was changed" in text
    assert 'name="to" value="/ops/jobs/queues?a=b"' in text
    shop.browser.headers["referer"] = "http://elsewhere.test//evil.test/"
    assert 'name="to" value="/ops/jobs/"' in (await shop.post("/queues/orders/pause", 401)).text


async def test_who_may_look_sees_no_contents_and_changes_nothing(shop: Shop) -> None:
    run = await shop.over(-1)
    shop.as_user("bob")
    page = await shop.text(f"/runs/{run.id}")
    assert "ValueError" in page
    assert not [word for word in ("order -1", "example.org", SECRET, "<button>Retry") if word in page]
    assert "order -1" not in await shop.text("/errors")
    for search in ("payload.id:-1", "example.org"):  # it would tell what is in there
        assert "payloads" in await shop.text("/runs", 403, q=search)
    await shop.post(f"/runs/{run.id}/retry", 403)
    await shop.post("/queues/orders/pause", 403)
    await shop.text("/runs/bulk", 403, verb="retry", scope="all")
    told = (await shop.browser.get(f"/ops/jobs/api/v1/runs/{run.id}")).json()
    [error] = told["errors"]
    assert (told["payload"], error["name"], error["message"], error["stack"]) == (None, "ValueError", "", "")


async def test_who_belongs_to_a_tenant_sees_its_runs_only(shop: Shop) -> None:
    own, other = await shop.over(1, tenant="acme"), await shop.over(2, tenant="other")
    shop.as_user("cat")
    await shop.text("/runs", 403, q="tenant:other")
    page = await shop.text("/runs")
    assert (own.id in page, other.id in page) == (True, False)
    await shop.text(f"/runs/{own.id}")
    await shop.text(f"/runs/{other.id}", 404)
    await shop.post(f"/runs/{other.id}/replay", 404)
    await shop.post("/runs/bulk", 404, verb="delete", id=other.id)
    for path in ("/queues", "/limits", "/workers", "/jobs", "/batches", "/audit"):
        await shop.text(path, 403)
    body = {"job": "shop:order", "payload": {"id": 3}}
    assert (await shop.browser.post("/ops/jobs/api/v1/runs", json=body | {"tenant": "x"})).status_code == 403
    made = await shop.browser.post("/ops/jobs/api/v1/runs", json=body)
    assert (await shop.runtime.runs.get(made.json()["id"])).tenant == "acme"


async def test_the_page_of_a_run_tells_nothing_of_other_tenants(shop: Shop) -> None:
    """Neither of what it has dispatched for them, nor of what takes its place in the queue."""
    await shop.runtime.limits.set("job=shop:slow", concurrency=1)
    own = await slow.options(tenant="acme", delay=3600).dispatch()
    made = [order.envelope(Order(id=n, email=f"{name}@shop.test"), tenant=name) for n, name in enumerate(("acme", "x"))]
    for one in made:
        await shop.runtime.dispatch(one.model_copy(update={"parent": own.id}))
    other = await slow.options(tenant="x").dispatch()
    while (await other.run()).state is not aj.RunState.RUNNING:
        await asyncio.sleep(0.01)
    waiting = await slow.options(tenant="acme").dispatch()
    for user, sees_all in (("ann", True), ("cat", False)):
        shop.as_user(user)
        page = await shop.text(f"/runs/{own.id}")
        assert ("acme@shop.test" in page, "x@shop.test" in page) == (True, sees_all)
        told = [await shop.text(f"/runs/{waiting.id}"), await shop.text(f"/api/v1/runs/{waiting.id}/explain")]
        assert [other.id in text for text in told] == [sees_all, sees_all]
    await other.cancel()


async def test_a_run_that_waits_for_one_of_another_tenant_does_not_name_it(shop: Shop) -> None:
    other = await order.options(tenant="x", delay=3600).dispatch(Order(id=1))
    waiting = await order.options(tenant="acme", after=other).dispatch(Order(id=2))
    for user, sees_all in (("ann", True), ("cat", False)):
        shop.as_user(user)
        for path in (f"/runs/{waiting.id}", f"/api/v1/runs/{waiting.id}/explain"):
            text = await shop.text(path)
            assert ("blocked" in text, other.id in text) == (True, sees_all)


async def test_pages_of_other_sites_change_nothing(shop: Shop) -> None:
    run = await order.dispatch(Order(id=1), delay=60)
    for headers in ({"sec-fetch-site": "cross-site"}, {"sec-fetch-site": "same-site"}, {"origin": "https://evil.test"}):
        for path in (f"/runs/{run.id}/cancel", f"/api/v1/runs/{run.id}/cancel"):
            answer = await shop.browser.post(f"/ops/jobs{path}", headers=headers)
            assert answer.status_code == 403
    assert (await run.run()).state is aj.RunState.SCHEDULED


async def test_every_answer_forbids_foreign_content(shop: Shop) -> None:
    for path in ("/", "/static/app.js", "/api/v1/runs", "/nowhere"):
        headers = (await shop.browser.get(f"/ops/jobs{path}")).headers
        assert "default-src 'none'" in headers["content-security-policy"]
        assert "unsafe" not in headers["content-security-policy"]


async def test_a_request_has_a_largest_size(shop: Shop) -> None:
    run = await order.dispatch(Order(id=1), delay=60)
    assert "at most" in (await shop.post(f"/runs/{run.id}/cancel", 413, reason="x" * 10_000_000)).text
    assert (await run.run()).state is aj.RunState.SCHEDULED


@pytest.mark.parametrize(("length", "status", "lines"), [(b"100", 400, 1), (b"10000000", 413, 0)])
async def test_a_body_that_never_comes(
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
def test_on_this_machine_the_name_of_the_host_counts(host: str, is_local: bool) -> None:
    headers = [(b"host", host.encode())]
    assert (local_user(Request({"type": "http", "headers": headers})) is not None) is is_local
    headers.append((b"x-forwarded-for", b"203.0.113.7"))  # a proxy on this machine
    assert local_user(Request({"type": "http", "headers": headers})) is None


async def test_it_may_be_in_a_fastapi_application_behind_a_proxy(shop: Shop) -> None:
    app = FastAPI()
    app.mount("/jobs", Dashboard(shop.runtime, authorize=lambda request: User(name="ann")))
    transport = httpx.ASGITransport(app, root_path="/shop")  # as with `uvicorn --root-path /shop`
    async with httpx.AsyncClient(transport=transport, base_url="http://test/shop/jobs") as browser:
        page = await browser.get("/runs")
        assert 'href="/shop/jobs/static/app.css"' in page.text
        assert '<a href="/shop/jobs/runs" aria-current="page">' in page.text
        assert (await browser.get("/static/app.css")).status_code == 200


async def test_the_application_may_decide(shop: Shop) -> None:
    async def nobody(request: Request) -> User | None:
        return None

    site = Dashboard(shop.runtime, authorize=nobody)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(site), base_url="http://test") as browser:
        assert (await browser.get("/")).status_code == 403


def test_tokens_are_read_from_a_file(tmp_path: Path) -> None:
    path = tmp_path / "tokens.toml"
    path.write_text('[ann]\ntoken = "0123456789abcdef"\nmay = ["view"]\ntenants = ["acme"]\n')
    assert Tokens.read(path).user("0123456789abcdef") == User(name="ann", permissions=["view"], tenants=["acme"])
    for words, says in {
        '[ann]\ntoken = "short"\n': "at least 16",
        '[ann]\ntoken = "0123456789abcdef"\nmay = ["fly"]\n': "no right 'fly'",
        '[ann]\ntoken = "0123456789abcdef"\ntennant = "acme"\n': "not 'tennant'",
        "[ann]\n": "no tokens that can be read",
        "nonsense": "no tokens that can be read",
    }.items():
        path.write_text(words)
        with pytest.raises(aj.InvalidOption, match=says):
            Tokens.read(path)


def test_what_cannot_work_is_refused(shop: Shop) -> None:
    with pytest.raises(aj.InvalidOption, match="authorize"):
        Dashboard(shop.runtime, authorize=None)  # type: ignore[arg-type]
    with pytest.raises(aj.InvalidOption, match="trace_id"):
        Dashboard(shop.runtime, authorize=local_user, trace_url="https://traces.test")


async def test_without_the_application_or_a_worker_contents_are_hidden(shop: Shop) -> None:
    run = await shop.over(1)
    store = shop.runtime.store.url
    for is_known in (True, False):
        async with aj.Runtime(store=store).client() as client:
            if not is_known:
                async with client.store.engine.begin() as connection:
                    await connection.execute(text("DELETE FROM actorjobs_workers"))
            transport = httpx.ASGITransport(Dashboard(client, authorize=local_user))
            async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as browser:
                page = (await browser.get(f"/runs/{run.id}")).text
                assert ("nothing here knows" in page, "example.org" in page) == (not is_known, is_known)
                assert SECRET not in page


def test_the_assets_are_small_and_htmx_is_the_one_that_was_released() -> None:
    folder = Path(dashboard.__file__).with_name("static")
    assert sum(path.stat().st_size for path in folder.iterdir()) < 100_000
    assert sha256((folder / "htmx-4.0.1.min.js").read_bytes()).hexdigest() == HTMX


async def test_below_a_mount_of_litestar(shop: Shop) -> None:
    mounted = Dashboard(shop.runtime, authorize=lambda request: User(name="ann"))

    async def as_litestar_calls_it(scope: Scope, receive: Receive, send: Send) -> None:
        path = scope["path"].removeprefix("/ops/jobs").rstrip("/") + "/"
        await mounted({**scope, "path": path, "litestar_app": None}, receive, send)

    async with httpx.AsyncClient(transport=httpx.ASGITransport(as_litestar_calls_it), base_url="http://test") as http:
        for path in ("/ops/jobs", "/ops/jobs/runs?state=queued"):
            assert 'href="/ops/jobs/runs"' in (await http.get(path)).text
