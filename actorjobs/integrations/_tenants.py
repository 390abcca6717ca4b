"""Resolve a request's tenant, and keep it from reaching the next request.

After a large body, uvicorn 0.58 starts the connection's next request in a copy of the
context that last called `receive` or `send`. Middleware can hide its tenant from those
calls. A FastAPI dependency has no access to them, so the next request drops the tenant.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from inspect import isawaitable
from typing import Any, TypeVar

from actorjobs._jobs.options.spec import check_tenant
from actorjobs._jobs.tenant import marking_anonymous, request_tenant, tenant
from actorjobs._support.validation import Tenant

R = TypeVar("R")

RESOLVE_USAGE = "Pass `resolve=lambda request: ...`, a function that returns the authenticated user's tenant."

Resolve = Callable[[R], Tenant | Awaitable[Tenant | None] | None]
"""A function that returns a request's tenant (a string, an integer, or a UUID), or `None`.

It runs on the event loop, so use `async def` if it performs I/O.
"""

_is_from_dependency = ContextVar("actorjobs_tenant_from_dependency", default=False)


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
def _marking_dependency(is_from_dependency: bool) -> Generator[None]:
    token = _is_from_dependency.set(is_from_dependency)
    try:
        yield
    finally:
        _is_from_dependency.reset(token)


@contextmanager
def dependency_tenant(name: str | None) -> Generator[None]:
    """Apply `request_tenant` on behalf of a dependency. See `drop_inherited_tenants`."""
    with request_tenant(name), _marking_dependency(True):
        yield


@contextmanager
def outside_request() -> Generator[None]:
    """Hide the current request's tenant, or its lack of one, during a block."""
    with tenant(None), marking_anonymous(False), _marking_dependency(False):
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

    async def __call__(self, *arguments: Any) -> None:
        if _is_from_dependency.get():
            with outside_request():
                await self.app(*arguments)
        else:
            await self.app(*arguments)
