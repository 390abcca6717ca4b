"""Each web integration marks a request without a tenant as anonymous."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import suppress
from typing import Any

import flask
import httpx
import pytest
import uvicorn
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from fastapi import BackgroundTasks, Depends, FastAPI
from starlette.applications import Starlette
from starlette.background import BackgroundTask
from starlette.middleware import Middleware
from starlette.requests import HTTPConnection, Request
from starlette.responses import Response, StreamingResponse
from starlette.routing import Mount, Route, WebSocketRoute
from starlette.websockets import WebSocket

import actorjobs as aj
from actorjobs.errors import PolicyDenied
from actorjobs.integrations.aiohttp import tenant_middleware
from actorjobs.integrations.fastapi import within_tenant
from actorjobs.integrations.flask import ActorJobs
from actorjobs.integrations.starlette import TenantMiddleware
from actorjobs.web import Dashboard, User
from actorjobs.web._cache import QueryCache, RequestCache
from tests.conftest import MakeRuntime
from tests.integrations.test_asgi import connect_websocket
from tests.support.waiting import TIMEOUT_SECONDS

CALLERS = ("anonymous", "acme", "anonymous", "globex")
"""The sequence of requests, in which each must not affect the next."""


@aj.job("web:export")
async def export() -> None: ...


class Probe(aj.TenantIsolation):
    """A policy that reports the caller that it sees at each place in a request."""

    def __init__(self) -> None:
        self.runtime: aj.Runtime
        self.run_id = ""
        self._callers: list[str] = []
        self._seen: dict[str, tuple[str, bool]] = {}

    def allows(self, access: aj.types.Access, /) -> bool:
        self._callers.append("anonymous" if access.is_anonymous else access.caller or "operator")
        return super().allows(access)

    async def read(self, place: str) -> None:
        """Try to read acme's run."""
        has_read = False
        with suppress(PolicyDenied):
            has_read = bool(await self.runtime.runs.get(self.run_id))
        self._seen[place] = self._callers[-1], has_read

    def read_sync(self, place: str) -> None:
        self.runtime.run_sync(lambda: self.read(place))

    async def check(self, caller: str, *places: str) -> None:
        await self.read("after the request")
        expected = dict.fromkeys(places, (caller, caller in ("acme", "operator")))
        assert self._seen == expected | {"after the request": ("operator", True)}
        self._seen.clear()

    async def stream(self) -> AsyncIterator[bytes]:
        yield b"first"
        await self.read("body")
        yield b"second"

    async def start_task(self) -> None:
        await asyncio.create_task(self.read("task"))


@pytest.fixture
async def probe(make_runtime: MakeRuntime) -> AsyncGenerator[Probe]:
    probe = Probe()
    async with make_runtime(export, policy=probe).client() as probe.runtime:
        probe.run_id = (await export.options(tenant="acme").dispatch()).id
        yield probe


def query(caller: str) -> str:
    return "" if caller == "anonymous" else f"tenant={caller}"


def resolve(request: HTTPConnection) -> str | None:
    return request.query_params.get("tenant")


def connect(app: Any) -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test")


async def test_starlette(probe: Probe) -> None:
    async def endpoint(request: Request) -> Response:
        await probe.read("endpoint")
        await probe.start_task()
        return StreamingResponse(probe.stream(), background=BackgroundTask(probe.read_sync, "background"))

    async def over_socket(websocket: WebSocket) -> None:
        await websocket.accept()
        await probe.read("socket")

    routes = [Route("/", endpoint), WebSocketRoute("/socket", over_socket)]
    app = Starlette(routes=routes, middleware=[Middleware(TenantMiddleware, resolve=resolve)])
    async with connect(app) as http:
        for caller in CALLERS:
            await http.get(f"/?{query(caller)}")
            await connect_websocket(app, query(caller).encode())
            await probe.check(caller, "endpoint", "task", "body", "background", "socket")


@pytest.mark.slow
async def test_starlette_route_without_the_middleware_inherits_nothing(probe: Probe) -> None:
    async def upload(request: Request) -> Response:
        await request.body()
        return Response()

    async def other(request: Request) -> Response:
        await probe.read("other route")
        return Response()

    middleware = [Middleware(TenantMiddleware, resolve=resolve)]
    app = Starlette(routes=[Route("/upload", upload, methods=["POST"], middleware=middleware), Route("/other", other)])
    await check_request_after_upload(probe, app, "/upload", "other route")


async def check_request_after_upload(probe: Probe, app: Any, path: str, *places: str) -> None:
    """Check that `/other` has no tenant after a large upload on the same connection."""
    server = uvicorn.Server(uvicorn.Config(app, log_config=None, timeout_keep_alive=TIMEOUT_SECONDS))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        serving = asyncio.create_task(server.serve([listener]))
        try:
            async with httpx.AsyncClient(base_url=url, timeout=TIMEOUT_SECONDS) as http:
                for caller in reversed(CALLERS):
                    (await http.post(f"{path}?{query(caller)}", content=bytes(1_000_000))).raise_for_status()
                    await http.get("/other")
                    await probe.check("operator", *places)
        finally:
            server.should_exit = True
            await serving


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_mounted", [False, True])
async def test_fastapi_route_without_the_dependency_inherits_nothing(probe: Probe, is_mounted: bool) -> None:
    app = FastAPI()
    uploads = FastAPI() if is_mounted else app

    @uploads.post("/upload", dependencies=[Depends(within_tenant(resolve))])
    async def upload(request: Request) -> None:
        await request.body()

    @app.get("/other")
    async def other() -> None:
        await probe.read("other route")

    if is_mounted:
        app.mount("/mounted", uploads)
    await check_request_after_upload(probe, app, "/mounted/upload" if is_mounted else "/upload", "other route")


async def test_fastapi(probe: Probe) -> None:
    app = FastAPI(dependencies=[Depends(within_tenant(resolve))])

    @app.get("/")
    def endpoint(background: BackgroundTasks) -> Response:
        probe.read_sync("endpoint")
        background.add_task(probe.read, "background")
        return StreamingResponse(probe.stream())

    @app.websocket("/socket")
    async def over_socket(websocket: WebSocket) -> None:
        await websocket.accept()
        await probe.read("socket")
        await probe.start_task()

    async with connect(app) as http:
        for caller in CALLERS:
            await http.get(f"/?{query(caller)}")
            await connect_websocket(app, query(caller).encode())
            await probe.check(caller, "endpoint", "task", "body", "background", "socket")


async def test_aiohttp(probe: Probe) -> None:
    async def endpoint(request: web.Request) -> web.Response:
        await probe.read("endpoint")
        await probe.start_task()
        return web.Response(body=probe.stream())

    async def over_socket(request: web.Request) -> web.WebSocketResponse:
        response = web.WebSocketResponse()
        await response.prepare(request)
        await probe.read("socket")
        await response.close()
        return response

    async def without_middleware(request: web.Request) -> web.Response:
        await probe.read("other route")
        return web.Response()

    api = web.Application(middlewares=[tenant_middleware(lambda request: request.query.get("tenant"))])
    api.add_routes([web.get("/", endpoint), web.get("/socket", over_socket)])
    app = web.Application()
    app.add_subapp("/api", api)
    app.add_routes([web.get("/other", without_middleware)])
    async with TestClient(TestServer(app)) as http:
        for caller in CALLERS:
            async with http.ws_connect(f"/api/socket?{query(caller)}") as connection:
                await connection.receive()
            await (await http.get(f"/api/?{query(caller)}")).read()
            await probe.check(caller, "endpoint", "task", "body", "socket")
            await (await http.get("/other")).read()  # This request reuses the connection.
            await probe.check("operator", "other route")


@pytest.mark.slow
async def test_flask(probe: Probe) -> None:
    app = flask.Flask(__name__)
    ActorJobs(probe.runtime, app, tenant=lambda request: request.args.get("tenant"))

    def stream() -> Iterator[str]:
        with aj.tenant("other"):
            yield "first"
            yield aj.current_tenant() or ""
        probe.read_sync("body")

    @app.get("/")
    def view() -> flask.Response:
        probe.read_sync("view")
        body = flask.stream_with_context(stream()) if "context" in flask.request.args else stream()
        if "passthrough" in flask.request.args:
            return flask.Response((chunk.encode() for chunk in body), direct_passthrough=True)
        response = flask.Response(body)
        response.call_on_close(lambda: probe.read_sync("close"))
        return response

    def send(path: str) -> None:
        with app.test_client().get(path) as response:
            assert aj.current_tenant() is None  # The test client has read the first chunk.
            assert response.text == "firstother"

    for caller in CALLERS:
        for path in ("/?", "/?context=1&"):
            await asyncio.to_thread(send, path + query(caller))
            await probe.check(caller, "view", "body", "close")
        await asyncio.to_thread(send, "/?passthrough=1&" + query(caller))
        await probe.check(caller, "view", "body")


async def test_flask_hooks_and_error_handlers_are_anonymous(probe: Probe) -> None:
    app = flask.Flask(__name__)
    ActorJobs(probe.runtime, app, tenant=lambda _: "acme")
    app.before_request(lambda: probe.read_sync("before"))
    app.after_request(lambda response: probe.read_sync("after") or response)
    app.teardown_request(lambda _: probe.read_sync("teardown"))
    app.register_error_handler(Exception, lambda _: probe.read_sync("error") or "")
    app.get("/fails")(lambda: flask.abort(409))
    for path in ("/fails", "/missing"):
        await asyncio.to_thread(app.test_client().get, path)
        await probe.check("anonymous", "before", "after", "teardown", "error")


async def test_flask_response_from_an_error_handler_stays_anonymous(probe: Probe) -> None:
    app = flask.Flask(__name__)
    ActorJobs(probe.runtime, app, tenant=lambda _: "acme")

    @app.errorhandler(404)
    def not_found(_error: Exception) -> flask.Response:
        response = flask.Response(probe.read_sync(place) or b"" for place in ["body"])
        response.call_on_close(lambda: probe.read_sync("close"))
        return response

    await asyncio.to_thread(app.test_client().get, "/missing", buffered=True)
    await probe.check("anonymous", "body", "close")


async def test_fastapi_request_from_a_route_keeps_the_tenant(probe: Probe) -> None:
    app = FastAPI()

    @app.get("/outer", dependencies=[Depends(within_tenant(resolve))])
    async def outer() -> None:
        async with connect(app) as http:
            await http.get("/inner/same task")
            await asyncio.create_task(http.get("http://internal/inner/other task"))

    @app.get("/inner/{place}")
    async def inner(place: str) -> None:
        await probe.read(place)

    async with connect(app) as http:
        for caller in CALLERS:
            await http.get(f"/outer?{query(caller)}")
            await probe.check(caller, "same task", "other task")


async def test_flask_without_tenants_has_only_operators(probe: Probe) -> None:
    app = flask.Flask(__name__)
    ActorJobs(probe.runtime, app)
    app.before_request(lambda: probe.read_sync("before"))
    await asyncio.to_thread(app.test_client().get, "/")
    await probe.check("operator", "before")


async def test_dashboard_caches_results_per_tenant() -> None:
    async def load() -> str | None:
        return aj.current_tenant()

    cache = RequestCache(QueryCache())
    for name in (None, "acme", "globex"):
        with aj.tenant(name):
            assert await cache.recent("runs", load) == name


async def test_dashboard_and_admin_api_use_their_own_permissions(probe: Probe) -> None:
    def authorize(request: Request) -> User | None:
        role = request.headers.get("x-role")
        return User(name="ann", role=role) if role else None  # type: ignore[arg-type]

    dashboard = Mount("/jobs", Dashboard(probe.runtime, authorize=authorize))
    app = Starlette(routes=[dashboard], middleware=[Middleware(TenantMiddleware, resolve=resolve)])
    async with connect(app) as http:
        for path in ("/jobs/", "/jobs/queues", f"/jobs/runs/{probe.run_id}", f"/jobs/api/v1/runs/{probe.run_id}"):
            assert (await http.get(path)).status_code in (401, 403)
            assert (await http.get(path, headers={"x-role": "viewer"})).status_code == 200
        # A tenant remains subject to the policy.
        confined = await http.get("/jobs/queues?tenant=acme", headers={"x-role": "viewer"})
        assert (confined.status_code, "outside the tenant middleware" in confined.text) == (403, True)
        cancel = f"/jobs/api/v1/runs/{probe.run_id}/cancel"
        forbidden = await http.get("/jobs/audit?tenant=acme", headers={"x-role": "viewer"})
        assert (forbidden.status_code, "middleware" in forbidden.text) == (403, False)
        assert (await http.post(cancel, headers={"x-role": "viewer"}, json={})).status_code == 403
        assert (await http.post(cancel, headers={"x-role": "operator"}, json={})).status_code == 200


async def test_dashboard_scopes_its_own_users_without_a_policy(make_runtime: MakeRuntime) -> None:
    async with make_runtime(export).client() as runtime:
        run_ids = {(await export.options(tenant=name).dispatch()).id for name in ("acme", "globex")}
        dashboard = Dashboard(runtime, authorize=lambda request: User(name="ann", role="operator"))
        middleware = [Middleware(TenantMiddleware, resolve=lambda request: "acme")]
        async with connect(Starlette(routes=[Mount("/jobs", dashboard)], middleware=middleware)) as http:
            assert {run["id"] for run in (await http.get("/jobs/api/v1/runs")).json()["runs"]} == run_ids
            for run_id in run_ids:
                assert (await http.get(f"/jobs/runs/{run_id}")).status_code == 200
                assert (await http.post(f"/jobs/api/v1/runs/{run_id}/cancel", json={})).status_code == 200
