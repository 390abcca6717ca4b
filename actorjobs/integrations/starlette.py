"""A runtime in a Starlette application, with the tenant and trace of each request.

    app = Starlette(routes=[...], lifespan=lifespan(runtime), middleware=[Middleware(TenantMiddleware, resolve=...)])

Needs `actorjobs[starlette]`. The middleware works with any ASGI application.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, TypeAlias, TypeVar, overload

try:
    from starlette.exceptions import HTTPException
    from starlette.requests import HTTPConnection
    from starlette.responses import PlainTextResponse
    from starlette.types import ASGIApp, Lifespan, Receive, Scope, Send
    from starlette.websockets import WebSocketClose
except ModuleNotFoundError as missing:
    raise ImportError("this needs Starlette: install actorjobs[starlette]") from missing

from actorjobs._jobs.dispatch.routing import tenant
from actorjobs._runtime import Runtime
from actorjobs.errors import InvalidOption
from actorjobs.integrations._tenants import Resolve, resolve_tenant
from actorjobs.telemetry._tracing.propagation import within_trace_of

__all__ = ["Opened", "Resolve", "TenantMiddleware", "TraceMiddleware", "lifespan"]

A = TypeVar("A")
Opened: TypeAlias = Callable[[A], AbstractAsyncContextManager[Mapping[str, Any]]]

POLICY_VIOLATION = 1008
"""The code that closes a refused WebSocket."""


@overload
def lifespan(runtime: Runtime, own: None = None, *, embed: bool = False) -> Opened[Any]: ...
@overload
def lifespan(runtime: Runtime, own: Lifespan[A], *, embed: bool = False) -> Opened[A]: ...
def lifespan(runtime: Runtime, own: Lifespan[A] | None = None, *, embed: bool = False) -> Opened[A]:
    """Opens the runtime when the application starts. With `embed` its process also performs runs.

    `own` is the application's own lifespan: it starts after the runtime has opened and ends before it closes. The
    server's shutdown waits until running handlers have ended or their runs were returned to the queue.
    """

    @asynccontextmanager
    async def opened(app: A) -> AsyncGenerator[Mapping[str, Any]]:
        async with runtime.when_reachable(embed=embed):
            if own is None:
                yield {}
                return
            async with own(app) as state:
                yield state or {}

    return opened


class TraceMiddleware:
    """Puts what a request dispatches into the trace of its `traceparent` header.

    Use it if the application has no OpenTelemetry instrumentation. Inside of one, it does nothing.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            await self._app(scope, receive, send)
            return
        with within_trace_of(HTTPConnection(scope).headers):
            await self._app(scope, receive, send)


class TenantMiddleware:
    """Sets the current tenant of each request to the one that `resolve` returns.

    `resolve` takes the `HTTPConnection` and returns the tenant's name or None; it may be `async def`. It may raise
    Starlette's `HTTPException`. An invalid name is answered with status 400.
    """

    def __init__(self, app: ASGIApp, resolve: Resolve[HTTPConnection]) -> None:
        self._app = app
        self._resolve = resolve

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] not in ("http", "websocket"):
            await self._app(scope, receive, send)
            return
        try:
            name = await resolve_tenant(HTTPConnection(scope), self._resolve)
        except InvalidOption as error:
            await _refusal(scope, HTTPException(400, str(error)))(scope, receive, send)
        except HTTPException as error:
            await _refusal(scope, error)(scope, receive, send)
        else:
            with tenant(name):
                await self._app(scope, receive, send)


def _refusal(scope: Scope, error: HTTPException) -> ASGIApp:
    """The response to a request that does not reach the application."""
    if scope["type"] == "websocket":
        return WebSocketClose(POLICY_VIOLATION, error.detail)
    return PlainTextResponse(error.detail, error.status_code, error.headers)
