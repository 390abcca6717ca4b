"""In-process tests of Starlette and FastAPI behavior that the examples do not cover."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import urlsplit

import httpx
import pytest
from fastapi import Depends, FastAPI, Query
from opentelemetry import baggage, trace
from opentelemetry.context import attach, detach
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import HTTPConnection, Request
from starlette.responses import JSONResponse
from starlette.routing import Route, WebSocketRoute
from starlette.types import ASGIApp, Message, Receive, Scope, Send
from starlette.websockets import WebSocket

import actorjobs as aj
from actorjobs._store.schema.tables import runs
from actorjobs.integrations.fastapi import within_tenant
from actorjobs.integrations.starlette import TenantMiddleware, TraceMiddleware, lifespan
from tests.conftest import MakeRuntime
from tests.store.databases import admin_engine
from tests.support.waiting import until

TRACE = "0af7651916cd43dd8448eb211c80319c"
TRACEPARENT = f"00-{TRACE}-b7ad6b7169203331-01"


@aj.job("web:echo", queue="web")
async def echo(text: str) -> str:
    return text


async def in_task(request: Request) -> JSONResponse:
    return JSONResponse((await echo.dispatch("from a task")).id)


def in_thread(request: Request) -> JSONResponse:
    return JSONResponse(echo.dispatch_sync("from a thread").id)


async def over_socket(socket: WebSocket) -> None:
    await socket.accept()
    await socket.send_text((await echo.dispatch("over a socket")).id)
    await socket.close()


ROUTES = [Route("/task", in_task), Route("/thread", in_thread), WebSocketRoute("/socket", over_socket)]


async def resolve_tenant(request: HTTPConnection) -> str | None:
    """Return the tenant in the query string, rejecting the tenant `stranger`."""
    name = request.query_params.get("tenant")
    if name == "stranger":
        raise HTTPException(401, "Unknown tenant.", headers={"www-authenticate": "Bearer"})
    return name


def make_app(runtime: aj.Runtime, *, embed: bool = False) -> Starlette:
    middleware = [Middleware(TraceMiddleware), Middleware(TenantMiddleware, resolve=resolve_tenant)]
    return Starlette(routes=ROUTES, middleware=middleware, lifespan=lifespan(runtime, embed=embed))


@asynccontextmanager
async def make_client(app: Starlette) -> AsyncGenerator[httpx.AsyncClient]:
    """Enter the application's lifespan on the current loop and yield a client."""
    async with (
        app.router.lifespan_context(app),
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as http,
    ):
        yield http


@pytest.mark.parametrize("path", ["/task", "/thread"])
async def test_trace_context_is_propagated(make_runtime: MakeRuntime, path: str) -> None:
    runtime = make_runtime(echo)
    headers = {"traceparent": TRACEPARENT, "tracestate": "vendor=1", "baggage": "customer=7"}
    async with make_client(make_app(runtime)) as http:
        id = (await http.get(path, headers=headers)).json()
        [envelope] = [row async for row in envelopes(runtime)]
    assert envelope["id"] == id
    assert {name: envelope[name] for name in headers} == headers


async def test_repeated_tracestate_headers_are_joined(make_runtime: MakeRuntime) -> None:
    runtime = make_runtime(echo)
    headers = [("traceparent", TRACEPARENT), ("tracestate", "vendor=1"), ("tracestate", "other=2")]
    async with make_client(make_app(runtime)) as http:
        await http.get("/task", headers=headers)
        [envelope] = [row async for row in envelopes(runtime)]
    assert envelope["tracestate"] == "vendor=1,other=2"


async def envelopes(runtime: aj.Runtime) -> AsyncGenerator[Mapping[str, Any]]:
    """Yield the rows of all runs."""
    async with runtime.store.engine.connect() as connection:
        for row in (await connection.execute(runs.select())).mappings():
            yield row


async def test_current_span_is_not_replaced(make_runtime: MakeRuntime) -> None:
    """Instrumentation that wraps the application has already started a span."""
    seen: list[int] = []

    class Instrumentation:
        def __init__(self, app: ASGIApp) -> None:
            self._app = app

        async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
            span_context = trace.SpanContext(trace_id=7, span_id=7, is_remote=False)
            token = attach(trace.set_span_in_context(trace.NonRecordingSpan(span_context)))
            try:
                await self._app(scope, receive, send)
            finally:
                detach(token)

    async def endpoint(request: Request) -> JSONResponse:
        seen.append(trace.get_current_span().get_span_context().trace_id)
        return JSONResponse(baggage.get_baggage("customer"))

    headers = {"traceparent": TRACEPARENT, "baggage": "customer=7"}
    for middleware, expected in (
        ([TraceMiddleware], (int(TRACE, 16), "7")),
        ([Instrumentation, TraceMiddleware], (7, "7")),
    ):
        app = Starlette(routes=[Route("/", endpoint)], middleware=[Middleware(cls) for cls in middleware])
        async with make_client(app) as http:
            response = await http.get("/", headers=headers)
        assert (seen.pop(), response.json()) == expected
    assert not trace.get_current_span().get_span_context().is_valid


async def test_tenant_resolver_errors_become_responses(make_runtime: MakeRuntime) -> None:
    runtime = make_runtime(echo)
    async with make_client(make_app(runtime)) as http:
        rejected = await http.get("/task", params={"tenant": "stranger"})
        assert (rejected.status_code, rejected.text) == (401, "Unknown tenant.")
        assert rejected.headers["www-authenticate"] == "Bearer"
        invalid = await http.get("/task", params={"tenant": "a\nb"})
        assert invalid.status_code == 400
        assert "tenant" in invalid.text
        assert not await runtime.runs.list()


async def test_websockets_propagate_tenant_and_trace(make_runtime: MakeRuntime) -> None:
    runtime = make_runtime(echo)
    app = make_app(runtime)
    async with make_client(app):
        accepted, message, *_ = await connect_websocket(app, b"tenant=acme")
        assert accepted["type"] == "websocket.accept"
        run = await runtime.runs.get(message["text"])
        assert (run.tenant, run.trace_id) == ("acme", TRACE)
        [rejected] = await connect_websocket(app, b"tenant=stranger")
        assert (rejected["type"], rejected["code"], rejected["reason"]) == ("websocket.close", 1008, "Unknown tenant.")


async def connect_websocket(app: Starlette, query: bytes) -> list[Message]:
    """Open a WebSocket and return the ASGI messages that the application sends."""
    sent: list[Message] = []

    async def receive() -> Message:
        return {"type": "websocket.connect"}

    async def send(message: Message) -> None:
        sent.append(message)

    headers = [(b"host", b"test"), (b"traceparent", TRACEPARENT.encode())]
    scope = {"type": "websocket", "path": "/socket", "query_string": query, "headers": headers, "subprotocols": []}
    await app(scope, receive, send)
    return sent


async def test_policy_receives_the_request_tenant(make_runtime: MakeRuntime) -> None:
    class OnlyAcme:
        async def allows(self, access: aj.types.Access) -> bool:
            return access.caller == access.tenant == "acme"

    async def list_runs(request: Request) -> JSONResponse:
        return JSONResponse([run.id for run in await runtime.runs.list(tenant="acme")])

    runtime = make_runtime(echo, policy=OnlyAcme())
    app = make_app(runtime)
    app.routes.append(Route("/runs", list_runs))
    async with make_client(app) as http:
        ids = [(await http.get(path, params={"tenant": "acme"})).json() for path in ("/task", "/thread")]
        assert sorted((await http.get("/runs", params={"tenant": "acme"})).json()) == sorted(ids)
        for path in ("/task", "/thread", "/runs"):
            with pytest.raises(aj.errors.PolicyDenied):
                await http.get(path, params={"tenant": "globex"})


async def test_app_lifespan_is_nested_in_the_runtime_lifespan(make_runtime: MakeRuntime) -> None:
    order: list[str] = []
    runtime = make_runtime(echo)

    @asynccontextmanager
    async def app_lifespan(app: Starlette) -> AsyncGenerator[dict[str, str]]:
        assert runtime.is_open
        order.append("entered")
        yield {"greeting": "hello"}
        assert runtime.is_open
        order.append("left")

    async def greet(request: Request) -> JSONResponse:
        return JSONResponse(request.state.greeting)

    app = Starlette(routes=[Route("/", greet)], lifespan=lifespan(runtime, app_lifespan, embed=True))
    async with app.router.lifespan_context(app) as state:
        scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": [], "state": state}
        body = await call_app(app, scope)
        assert json.loads(body) == "hello"
    assert order == ["entered", "left"]
    assert not runtime.is_open


async def call_app(app: Starlette, scope: Scope) -> bytes:
    """Call the application with `scope`, as a server would, and return the body."""
    body = bytearray()

    async def receive() -> Message:
        return {"type": "http.request", "body": b""}

    async def send(message: Message) -> None:
        body.extend(message.get("body", b""))

    await app(scope, receive, send)
    return bytes(body)


@pytest.mark.slow
async def test_fastapi_dependency_sets_the_tenant_for_sync_and_async_endpoints(make_runtime: MakeRuntime) -> None:
    async def account(token: Annotated[str, Query()]) -> str | None:
        return token if token != "anonymous" else None

    runtime = make_runtime(echo)
    app = FastAPI(lifespan=lifespan(runtime))
    tenant_dependency = within_tenant(account)

    @app.get("/task")
    async def task(tenant: str | None = Depends(tenant_dependency)) -> list[str | None]:
        return [tenant, aj.current_tenant(), (await echo.dispatch("")).id]

    @app.get("/thread", dependencies=[Depends(tenant_dependency)])
    def thread() -> list[str | None]:
        return [aj.current_tenant(), aj.current_tenant(), echo.dispatch_sync("").id]

    async with make_client(app) as http:
        for path in ("/task", "/thread"):
            for token, expected in (("acme", "acme"), ("anonymous", None)):
                [injected, current, id] = (await http.get(path, params={"token": token})).json()
                assert (injected, current, (await runtime.runs.get(id)).tenant) == (expected,) * 3
            assert (await http.get(path, params={"token": "x" * 129})).status_code == 400
            assert (await http.get(path)).status_code == 422
        assert aj.current_tenant() is None


@pytest.mark.slow
@pytest.mark.parametrize("framework", ["Starlette", "FastAPI", "aiohttp"])
def test_missing_framework_error_names_the_extra(framework: str) -> None:
    name = framework.lower()
    code = f"import sys; sys.modules['{name}'] = None; import actorjobs.integrations.{name}"
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert process.returncode == 1
    assert f"The {framework} integration requires {framework}. Install actorjobs[{name}]." in process.stderr


@pytest.mark.slow
def test_package_imports_no_web_framework() -> None:
    code = "import sys, actorjobs; print({'starlette', 'fastapi', 'aiohttp'} & set(sys.modules))"
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd=Path.cwd())
    assert process.stdout.strip() == "set()"


async def test_app_starts_while_the_store_is_unavailable(postgres_server: str, postgres_url: str) -> None:
    runtime = aj.Runtime(store=postgres_url, jobs=[echo])
    admin = admin_engine(postgres_server, isolation_level="AUTOCOMMIT")

    async def allow_connections(is_allowed: bool) -> None:
        async with admin.connect() as connection:
            name = urlsplit(postgres_url).path[1:]
            await connection.exec_driver_sql(f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS {is_allowed}')

    try:
        await allow_connections(False)
        async with make_client(make_app(runtime)):
            assert "store" in runtime.health
        with pytest.raises(aj.errors.NoRuntime):
            await echo.dispatch("after the end")
        async with make_client(make_app(runtime, embed=True)) as http:
            for path in ("/task", "/thread"):
                with pytest.raises(aj.StoreUnavailable, match="not open yet, so the operation was not attempted"):
                    await http.get(path)
            await allow_connections(True)
            await until(lambda: runtime.is_open)
            assert await echo.handle((await http.get("/task")).json()).result(300) == "from a task"
    finally:
        await allow_connections(True)
        await admin.dispose()
