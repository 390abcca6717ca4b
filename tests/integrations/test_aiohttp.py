"""In-process tests of aiohttp behavior that the example does not cover."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

import actorjobs as aj
from actorjobs.integrations.aiohttp import cleanup_ctx, tenant_middleware, trace_middleware
from tests.conftest import MakeRuntime
from tests.integrations.test_asgi import TRACE, TRACEPARENT, echo, envelopes
from tests.integrations.test_lifespan import Host, database


async def in_task(request: web.Request) -> web.Response:
    return web.json_response((await echo.dispatch("from a task")).id)


async def in_thread(request: web.Request) -> web.Response:
    return web.json_response((await asyncio.to_thread(echo.dispatch_sync, "from a thread")).id)


async def resolve_tenant(request: web.Request) -> str | None:
    name = request.query.get("tenant")
    if name == "stranger":
        raise web.HTTPUnauthorized(text="Unknown tenant.")
    return name


def make_app(runtime: aj.Runtime, *, embed: bool = False) -> web.Application:
    app = web.Application(middlewares=[trace_middleware, tenant_middleware(resolve_tenant)])
    app.router.add_get("/task", in_task)
    app.router.add_get("/thread", in_thread)
    app.cleanup_ctx.append(cleanup_ctx(runtime, embed=embed))
    return app


@pytest.mark.parametrize("path", ["/task", "/thread"])
async def test_tenant_and_trace_context_are_propagated(make_runtime: MakeRuntime, path: str) -> None:
    runtime = make_runtime(echo)
    headers = {"traceparent": TRACEPARENT, "tracestate": "vendor=1", "baggage": "customer=7"}
    async with TestClient(TestServer(make_app(runtime))) as http:
        await (await http.get(path, params={"tenant": "acme"}, headers=headers)).json()
        [envelope] = [row async for row in envelopes(runtime)]
    assert {name: envelope[name] for name in headers} == headers
    assert envelope["tenant"] == "acme"
    assert not runtime.is_open


async def test_repeated_tracestate_headers_are_joined(make_runtime: MakeRuntime) -> None:
    runtime = make_runtime(echo)
    headers = [("Traceparent", TRACEPARENT), ("tracestate", "vendor=1"), ("tracestate", "other=2")]
    async with TestClient(TestServer(make_app(runtime))) as http:
        await (await http.get("/task", params={"tenant": "acme"}, headers=headers)).json()
        [envelope] = [row async for row in envelopes(runtime)]
    assert (envelope["traceparent"], envelope["tracestate"]) == (TRACEPARENT, "vendor=1,other=2")


async def test_tenant_resolver_errors_become_responses(make_runtime: MakeRuntime) -> None:
    runtime = make_runtime(echo)
    async with TestClient(TestServer(make_app(runtime))) as http:
        rejected = await http.get("/task", params={"tenant": "stranger"})
        assert (rejected.status, await rejected.text()) == (401, "Unknown tenant.")
        assert (await http.get("/task", params={"tenant": "a\nb"})).status == 400
        assert not await runtime.runs.list()


@pytest.mark.slow
async def test_embedded_runtime_performs_dispatched_runs(make_runtime: MakeRuntime) -> None:
    runtime = make_runtime(echo)
    async with TestClient(TestServer(make_app(runtime, embed=True))) as http:
        id = await (await http.get("/thread", headers={"traceparent": TRACEPARENT})).json()
        run = await runtime.runs.wait(id, timeout=60)
        assert (run.result, run.trace_id) == ("from a thread", TRACE)


@pytest.mark.slow
async def test_embedded_worker_runs_inside_the_earlier_cleanup_contexts(make_runtime: MakeRuntime) -> None:
    host = Host(make_runtime)

    async def resources(app: web.Application) -> AsyncIterator[None]:
        token = database.set("connected")
        host.events.append("app started")
        yield
        host.events.append("app stopping")
        database.reset(token)

    async def dispatch(app: web.Application) -> None:
        await host.linger.dispatch()

    app = web.Application()
    app.cleanup_ctx.extend([resources, cleanup_ctx(host.runtime, embed=True)])
    app.on_startup.append(dispatch)
    async with TestServer(app):
        await host.handler_started.wait()
    assert host.events == Host.ORDER
