"""Resolve a request's tenant, and keep it from reaching the next request.

After a large body, uvicorn 0.58 starts the connection's next request in a copy of the
context that last called `receive` or `send`. Middleware can hide its tenant from those
calls. A FastAPI dependency has no access to them, so the next request drops the tenant.
A request that a route makes to its own application, without a server, keeps it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from inspect import isawaitable
from typing import Any, NamedTuple, TypeVar

from actorjobs._jobs.options.spec import check_tenant
from actorjobs._jobs.tenant import marking_anonymous, request_tenant, tenant
from actorjobs._support.validation import Tenant

R = TypeVar("R")

RESOLVE_USAGE = "Pass `resolve=lambda request: ...`, a function that returns the authenticated user's tenant."

Resolve = Callable[[R], Tenant | Awaitable[Tenant | None] | None]
"""A function that returns a request's tenant (a string, an integer, or a UUID), or `None`.

It runs on the event loop, so use `async def` if it performs I/O.
"""


class _Origin(NamedTuple):
    """The request in which a dependency has set the tenant."""

    task: object
    server: object

    def may_precede(self, scope: Mapping[str, Any]) -> bool:
        """Return whether a request can be the connection's next, which has the same server but a new task."""
        return scope.get("server") == self.server and asyncio.current_task() is not self.task


_origin: ContextVar[_Origin | None] = ContextVar("actorjobs_tenant_origin", default=None)


def check_resolver(resolve: object) -> None:
    """Raise `TypeError` if `resolve` is not a function, such as the name of a header."""
    if not callable(resolve):
        raise TypeError(f"Expected resolve to be a function, got a {type(resolve).__name__}. {RESOLVE_USAGE}")


async def resolve_tenant(request: R, resolve: Resolve[R]) -> str | None:
    """Return the request's tenant, or `None`.

    Raises:
        InvalidOption: The tenant name is invalid.
    """
    result = resolve(request)
    name = await result if isawaitable(result) else result
    return None if name is None else check_tenant(name)


@contextmanager
def _marking_origin(origin: _Origin | None) -> Generator[None]:
    token = _origin.set(origin)
    try:
        yield
    finally:
        _origin.reset(token)


@contextmanager
def dependency_tenant(name: str | None, scope: Mapping[str, Any]) -> Generator[None]:
    """Apply `request_tenant` on behalf of a dependency. See `drop_inherited_tenants`."""
    with request_tenant(name), _marking_origin(_Origin(asyncio.current_task(), scope.get("server"))):
        yield


@contextmanager
def outside_request() -> Generator[None]:
    """Hide the current request's tenant, or its lack of one, during a block."""
    with tenant(None), marking_anonymous(False), _marking_origin(None):
        yield


def drop_inherited_tenants(app: Any) -> None:
    """Make a Starlette application or router start each request without a `dependency_tenant`."""
    stack = getattr(app, "middleware_stack", None)
    if stack is not None and not isinstance(stack, _FreshRequests):
        app.middleware_stack = _FreshRequests(stack)


class _FreshRequests:
    """ASGI middleware for `drop_inherited_tenants`."""

    def __init__(self, app: Callable[..., Awaitable[None]]) -> None:
        self.app = app

    async def __call__(self, scope: Mapping[str, Any], receive: object, send: object) -> None:
        origin = _origin.get()
        if origin is not None and origin.may_precede(scope):
            with outside_request():
                await self.app(scope, receive, send)
        else:
            await self.app(scope, receive, send)
