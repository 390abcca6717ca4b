"""Integrate a runtime with aiohttp, propagating each request's tenant and trace.

Requires `actorjobs[aiohttp]`.

Example:
    ```python
    app = web.Application(middlewares=[trace_middleware, tenant_middleware(resolve)])
    app.cleanup_ctx.append(cleanup_ctx(runtime))
    ```
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable

try:
    from aiohttp import web
    from aiohttp.typedefs import Handler, Middleware
except ModuleNotFoundError as missing:
    raise ImportError("The aiohttp integration requires aiohttp. Install actorjobs[aiohttp].") from missing

from actorjobs._jobs.tenant import set_request_tenant
from actorjobs._runtime.external.producer import Producer
from actorjobs._runtime.runtime import Runtime
from actorjobs._support.validation import with_usage
from actorjobs.errors import InvalidOption
from actorjobs.integrations._tenants import RESOLVE_USAGE, Resolve, check_resolver, resolve_tenant
from actorjobs.telemetry._tracing.propagation import join_headers, within_trace_of

__all__ = ["Resolve", "cleanup_ctx", "tenant_middleware", "trace_middleware"]


def cleanup_ctx(
    runtime: Runtime | Producer, *, embed: bool = False
) -> Callable[[web.Application], AsyncIterator[None]]:
    """Create a cleanup context that keeps the runtime open while the application runs.

    On shutdown, the server waits until running handlers finish or their runs are
    released.

    Args:
        runtime: The runtime to open, or a `Producer`.
        embed: Whether to also run a worker in the web process. This requires a runtime.
            Append the result after the cleanup contexts whose resources handlers use,
            because aiohttp starts them in order and stops them in reverse.

    Returns:
        A function to append to `app.cleanup_ctx`.
    """

    async def open_runtime(app: web.Application) -> AsyncIterator[None]:
        async with runtime.when_reachable(embed=embed):
            yield

    return open_runtime


@web.middleware
async def trace_middleware(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Add the runs that a request dispatches to the trace in its `traceparent` header.

    The runs also get the request's baggage. Keep this middleware if you use
    OpenTelemetry's aiohttp instrumentation, which continues the trace but ignores baggage.

    Args:
        request: The incoming request.
        handler: The next handler.

    Returns:
        The handler's response.
    """
    with within_trace_of(join_headers(request.headers.items())):
        return await handler(request)


@with_usage(RESOLVE_USAGE)
def tenant_middleware(resolve: Resolve[web.Request]) -> Middleware:
    """Create a middleware that sets the current tenant for each request.

    A request without a tenant is anonymous, so it cannot reach a tenant's runs. An
    invalid tenant name results in a 400 response.

    Args:
        resolve: A sync or async function that takes the request and returns a `Tenant`
            or `None`. It may raise aiohttp's HTTP exceptions.

    Returns:
        The middleware.
    """
    check_resolver(resolve)

    @web.middleware
    async def within_tenant(request: web.Request, handler: Handler) -> web.StreamResponse:
        try:
            name = await resolve_tenant(request, resolve)
        except InvalidOption as error:
            raise web.HTTPBadRequest(text=str(error)) from None
        # aiohttp gives each request its own task, which writes a streamed body after the middleware has returned.
        set_request_tenant(name)
        return await handler(request)

    return within_tenant
