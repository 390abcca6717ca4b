"""Integrate a runtime with FastAPI.

This module re-exports the Starlette integration and adds a dependency that sets the
tenant. Requires `actorjobs[fastapi]`.

Example:
    ```python
    app = FastAPI(
        lifespan=lifespan(runtime),
        dependencies=[Depends(within_tenant(get_account))],
    )
    ```
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable
from typing import Any

try:
    from fastapi import Depends, HTTPException
except ModuleNotFoundError as missing:
    raise ImportError("The FastAPI integration requires FastAPI. Install actorjobs[fastapi].") from missing

from actorjobs._jobs.dispatch.routing import tenant
from actorjobs._jobs.options.spec import check_tenant
from actorjobs.errors import InvalidOption
from actorjobs.integrations.starlette import TenantMiddleware, TraceMiddleware, lifespan

__all__ = ["TenantMiddleware", "TraceMiddleware", "lifespan", "within_tenant"]


def within_tenant(dependency: Callable[..., Any]) -> Callable[..., AsyncGenerator[str | None]]:
    """Create a dependency that sets the current tenant for the request.

    An invalid tenant name results in a 400 response.

    Args:
        dependency: A FastAPI dependency that returns the tenant name or `None`.

    Returns:
        A dependency that sets the tenant and yields its name.
    """

    async def within(name: Any = Depends(dependency)) -> AsyncGenerator[str | None]:  # noqa: B008 - FastAPI needs it
        try:
            checked = None if name is None else check_tenant(name)
        except InvalidOption as error:
            raise HTTPException(400, str(error)) from None
        # The dependency must be `async def` to run in the request's task, so that the
        # endpoint inherits the tenant.
        with tenant(checked):
            yield checked

    return within
