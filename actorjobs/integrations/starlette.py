"""Integrate a runtime with Starlette, propagating each request's tenant and trace.

Requires `actorjobs[starlette]`. The middleware works with any ASGI application.

Example:
    ```python
    app = Starlette(
        lifespan=lifespan(runtime),
        middleware=[Middleware(TenantMiddleware, resolve=get_tenant)],
    )
    ```
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any, TypeAlias, TypeVar, overload

try:
    from starlette.exceptions import HTTPException
    from starlette.requests import HTTPConnection
    from starlette.responses import PlainTextResponse
    from starlette.types import ASGIApp, Lifespan, Receive, Scope, Send
    from starlette.websockets import WebSocketClose
except ModuleNotFoundError as missing:
    raise ImportError("The Starlette integration requires Starlette. Install actorjobs[starlette].") from missing

from actorjobs._compat.starlette import has_default_lifespan
from actorjobs._jobs.tenant import request_tenant
from actorjobs._runtime.external.producer import Producer
from actorjobs._runtime.runtime import Runtime, declare_schedules, embed_worker, flush_observers
from actorjobs._support.validation import with_usage
from actorjobs.errors import InvalidOption
from actorjobs.integrations._tenants import (
    RESOLVE_USAGE,
    Resolve,
    check_resolver,
    drop_inherited_tenants,
    outside_request,
    resolve_tenant,
)
from actorjobs.telemetry._tracing.propagation import join_headers, within_trace_of

__all__ = ["Opened", "Resolve", "TenantMiddleware", "TraceMiddleware", "lifespan"]

A = TypeVar("A")
Opened: TypeAlias = Callable[[A], AbstractAsyncContextManager[Mapping[str, Any]]]

POLICY_VIOLATION = 1008
"""The close code for a rejected WebSocket connection."""

_started_apps: set[int] = set()
"""The IDs of the running applications, whose handlers a second runtime must not call again."""


@overload
def lifespan(runtime: Runtime | Producer, app_lifespan: None = None, *, embed: bool = False) -> Opened[Any]: ...
@overload
def lifespan(runtime: Runtime | Producer, app_lifespan: Lifespan[A], *, embed: bool = False) -> Opened[A]: ...
def lifespan(runtime: Runtime | Producer, app_lifespan: Lifespan[A] | None = None, *, embed: bool = False) -> Opened[A]:
    """Create a lifespan that keeps the runtime open while the application runs.

    The runtime opens, `app_lifespan` starts, and then the embedded worker starts, if
    any. They stop in reverse order. On shutdown, the server waits until running
    handlers finish or their runs are released. With `embed`, the declared schedules are
    stored before `app_lifespan` starts. Observers catch up before it stops.

    Args:
        runtime: The runtime to open, or a `Producer`.
        app_lifespan: The application's lifespan, if any. It can dispatch runs, but must
            not wait for the embedded worker to perform them. That worker's handlers see
            the context variables that the lifespan sets. By default, the application's
            `on_event` handlers run in its place.
        embed: Whether to also run a worker in the web process. This requires a runtime.

    Returns:
        A function to pass as the outermost application's `lifespan`. A mounted
        application's lifespan never runs, and FastAPI can skip the `on_event` handlers
        of an `APIRouter` that has a lifespan.
    """

    @asynccontextmanager
    async def open_runtime(app: A) -> AsyncGenerator[Mapping[str, Any]]:
        async with AsyncExitStack() as stack:
            if isinstance(runtime, Producer):
                await stack.enter_async_context(runtime.when_reachable(embed=embed))  # This rejects `embed=True`.
            else:
                await stack.enter_async_context(runtime.when_reachable())
                if embed:
                    await declare_schedules(runtime)
            drop_inherited_tenants(app)  # A mounted application may have the dependency.
            start_app = app_lifespan or _default_lifespan
            state = await stack.enter_async_context(start_app(app))
            if not isinstance(runtime, Producer):
                stack.push_async_callback(flush_observers, runtime)
                if embed:
                    await stack.enter_async_context(embed_worker(runtime))
            yield state or {}

    return open_runtime


@asynccontextmanager
async def _default_lifespan(app: object) -> AsyncGenerator[None]:
    """Call the `on_event` handlers, which FastAPI ignores once an application has a lifespan."""
    router = getattr(app, "router", None)
    if has_default_lifespan(router) or id(app) in _started_apps:
        yield
        return
    await _call_handlers(getattr(router, "on_startup", ()))
    _started_apps.add(id(app))
    try:
        yield
    finally:
        _started_apps.discard(id(app))
        await _call_handlers(getattr(router, "on_shutdown", ()))


async def _call_handlers(handlers: Iterable[Callable[[], object]]) -> None:
    for handler in handlers:
        result = handler()
        if inspect.iscoroutine(result):  # A handler may also return a task, which must keep running.
            await result


class TraceMiddleware:
    """ASGI middleware that adds dispatched runs to the request's trace.

    The trace comes from the `traceparent` header. Use this if the application has no
    OpenTelemetry instrumentation. In an instrumented request, it only reads the baggage
    if the instrumentation has not.

    Args:
        app: The ASGI application to wrap.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle the request within the caller's trace."""
        if scope["type"] not in ("http", "websocket"):
            await self._app(scope, receive, send)
            return
        with within_trace_of(join_headers(HTTPConnection(scope).headers.items())):
            await self._app(scope, receive, send)


class TenantMiddleware:
    """ASGI middleware that sets the current tenant for each request.

    A request without a tenant is anonymous, so it cannot reach a tenant's runs. An
    invalid tenant name results in a 400 response, or closes a WebSocket with code 1008.

    Args:
        app: The ASGI application to wrap.
        resolve: A sync or async function that takes the `HTTPConnection` and returns
            a `Tenant` or `None`. It may raise Starlette's `HTTPException`.
    """

    @with_usage(RESOLVE_USAGE)
    def __init__(self, app: ASGIApp, resolve: Resolve[HTTPConnection]) -> None:
        check_resolver(resolve)
        self._app = app
        self._resolve = resolve

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Resolve the tenant and handle the request on its behalf."""
        if scope["type"] not in ("http", "websocket"):
            await self._app(scope, receive, send)
            return
        try:
            name = await resolve_tenant(HTTPConnection(scope), self._resolve)
        except InvalidOption as error:
            await _build_rejection(scope, HTTPException(400, str(error)))(scope, receive, send)
        except HTTPException as error:
            await _build_rejection(scope, error)(scope, receive, send)
        else:
            with request_tenant(name):
                await self._app(scope, _without_tenant(receive), _without_tenant(send))


def _without_tenant(channel: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
    """Wrap `receive` or `send` to hide the request's tenant from the server."""

    async def call(*args: Any) -> Any:
        with outside_request():
            return await channel(*args)

    return call


def _build_rejection(scope: Scope, error: HTTPException) -> ASGIApp:
    """Return the response for a rejected request."""
    if scope["type"] == "websocket":
        return WebSocketClose(POLICY_VIOLATION, error.detail)
    return PlainTextResponse(error.detail, error.status_code, error.headers)
