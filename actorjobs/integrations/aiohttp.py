"""A runtime in an aiohttp application, with the tenant and trace of each request.

    app = web.Application(middlewares=[trace_middleware, tenant_middleware(resolve)])
    app.cleanup_ctx.append(cleanup_ctx(runtime))

Needs `actorjobs[aiohttp]`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable

try:
    from aiohttp import web
    from aiohttp.typedefs import Handler, Middleware
except ModuleNotFoundError as missing:
    raise ImportError("this needs aiohttp: install actorjobs[aiohttp]") from missing

from actorjobs._jobs.dispatch.routing import tenant
from actorjobs._runtime import Runtime
from actorjobs.errors import InvalidOption
from actorjobs.integrations._tenants import Resolve, resolve_tenant
from actorjobs.telemetry._tracing.propagation import within_trace_of

__all__ = ["Resolve", "cleanup_ctx", "tenant_middleware", "trace_middleware"]


def cleanup_ctx(runtime: Runtime, *, embed: bool = False) -> Callable[[web.Application], AsyncIterator[None]]:
    """Opens the runtime when the application starts. With `embed` its process also performs runs.

    The server's shutdown waits until running handlers have ended or their runs were returned to the queue.
    """

    async def opened(app: web.Application) -> AsyncIterator[None]:
        async with runtime.when_reachable(embed=embed):
            yield

    return opened


@web.middleware
async def trace_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Puts what a request dispatches into the trace of its `traceparent` header.

    Use it if the application has no OpenTelemetry instrumentation. Inside of one, it does nothing.
    """
    with within_trace_of(request.headers):
        return await handler(request)


def tenant_middleware(resolve: Resolve[web.Request]) -> Middleware:
    """Sets the current tenant of each request to the one that `resolve` returns.

    `resolve` takes the request and returns the tenant's name or None; it may be `async def`. It may raise aiohttp's
    HTTP exceptions. An invalid name is answered with status 400.
    """

    @web.middleware
    async def within_tenant(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            name = await resolve_tenant(request, resolve)
        except InvalidOption as error:
            raise web.HTTPBadRequest(text=str(error)) from None
        with tenant(name):
            return await handler(request)

    return within_tenant
