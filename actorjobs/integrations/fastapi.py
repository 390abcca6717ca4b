"""A runtime in a FastAPI application: everything from the Starlette module, and the tenant as a dependency.

    app = FastAPI(lifespan=lifespan(runtime), dependencies=[Depends(within_tenant(account_of_token))])

Needs `actorjobs[fastapi]`.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from typing import Any

try:
    from fastapi import Depends, HTTPException
except ModuleNotFoundError as missing:
    raise ImportError("this needs FastAPI: install actorjobs[fastapi]") from missing

from actorjobs._jobs.dispatch.routing import tenant
from actorjobs._jobs.options.spec import check_tenant
from actorjobs.errors import InvalidOption
from actorjobs.integrations.starlette import TenantMiddleware, TraceMiddleware, lifespan

__all__ = ["TenantMiddleware", "TraceMiddleware", "lifespan", "within_tenant"]


def within_tenant(dependency: Callable[..., Any]) -> Callable[..., AsyncGenerator[str | None]]:
    """A dependency that sets the current tenant of the request to the one that `dependency` returns.

    `dependency` is any FastAPI dependency that returns the tenant's name or None. An invalid name is answered with
    status 400.
    """

    async def within(name: Any = Depends(dependency)) -> AsyncGenerator[str | None]:  # noqa: B008 - FastAPI needs it
        try:
            checked = None if name is None else check_tenant(name)
        except InvalidOption as error:
            raise HTTPException(400, str(error)) from None
        # This must be `async def`: then it runs in the task of the request, and every endpoint inherits the tenant.
        with tenant(checked):
            yield checked

    return within
