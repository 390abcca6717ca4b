"""Integrate a runtime with FastAPI.

This module re-exports the Starlette integration. It adds a dependency that sets the
tenant, and an injector that lets handlers use `Depends`. Requires `actorjobs[fastapi]`.

Example:
    ```python
    app = FastAPI(lifespan=lifespan(runtime))
    app.add_middleware(TenantMiddleware, resolve=get_tenant)
    ```
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from inspect import Parameter, Signature
from typing import Any, cast

from actorjobs._compat.fastapi import EXIT_STACK_KEY, find_request_parameters
from actorjobs._support.annotations import get_markers

try:
    from fastapi import Depends, FastAPI, HTTPException, Request, Response, params
    from fastapi.exceptions import RequestValidationError
    from starlette.requests import HTTPConnection
    from starlette.types import Lifespan, Message
except ModuleNotFoundError as missing:
    raise ImportError("The FastAPI integration requires FastAPI. Install actorjobs[fastapi].") from missing

from actorjobs._jobs.declare.injection import REQUEST_PARAMETERS, Supply
from actorjobs._jobs.handler.context import running_context
from actorjobs._jobs.options.spec import check_tenant
from actorjobs.errors import Fail, InvalidOption
from actorjobs.integrations._tenants import dependency_tenant, drop_inherited_tenants
from actorjobs.integrations.starlette import TenantMiddleware, TraceMiddleware, lifespan

__all__ = ["Dependencies", "TenantMiddleware", "TraceMiddleware", "lifespan", "within_tenant"]


def within_tenant(dependency: Callable[..., Any]) -> Callable[..., AsyncGenerator[str | None]]:
    """Create a dependency that sets the current tenant for the request.

    Prefer `TenantMiddleware`. Exception handlers and mounted applications run outside a
    dependency, so they count as operators.

    A request without a tenant is anonymous, so it cannot reach a tenant's runs. An
    invalid tenant name results in a 400 response.

    Args:
        dependency: A FastAPI dependency that returns a `Tenant` or `None`.

    Returns:
        A dependency that sets the tenant and yields it as a string.
    """

    async def within(connection: HTTPConnection, name: Any = Depends(dependency)) -> AsyncGenerator[str | None]:
        try:
            checked = None if name is None else check_tenant(name)
        except InvalidOption as error:
            raise HTTPException(400, str(error)) from None
        for outer in (connection.app, connection.scope.get("router")):  # The router is that of the outermost app.
            drop_inherited_tenants(outer)
        # The dependency must be `async def` to run in the request's task, so that the
        # endpoint inherits the tenant.
        with dependency_tenant(checked, connection.scope):
            yield checked

    return within


class Dependencies:
    """An injector that resolves `Depends` parameters with FastAPI. See `actorjobs.inject`.

    Providers work as in a request, including their sub-dependencies, caching, and
    teardown. The request is empty, so a provider that requires a header, a cookie, or a
    query parameter fails the run with `Fail`, and an optional one gets its default. If
    `ctx.app` is a mapping, its items are available as `request.state`.

    Attributes:
        app: The private application that providers see as `request.app`.

    Example:
        ```python
        dependencies = Dependencies()


        @aj.job("invoices:create")
        @aj.inject(dependencies)
        async def create(order: Order, session: AsyncSession = Depends(get_session)) -> None:
            session.add(Invoice(order_id=order.id))
        ```
    """

    def __init__(self, *, lifespan: Lifespan[FastAPI] | None = None) -> None:
        """Create an injector.

        Args:
            lifespan: The application's own lifespan function, if providers use its state.
                It runs when you pass this object's `lifespan` as `Runtime(context=...)`.
        """
        self.app = FastAPI(openapi_url=None, lifespan=lifespan)
        self._overridden_by = self.app

    def use_overrides(self, app: FastAPI) -> None:
        """Apply an application's `dependency_overrides` to handlers too.

        Args:
            app: The application. Later changes to its overrides take effect immediately,
                except in the child processes of jobs with `isolation=`.
        """
        self._overridden_by = app

    @asynccontextmanager
    async def lifespan(self) -> AsyncGenerator[Mapping[str, Any]]:
        """Start the resources that providers share. Pass this as `Runtime(context=...)`.

        These are the `lifespan` function and the dependencies with `scope="lifespan"`.

        Yields:
            The lifespan's state.
        """
        self.app.dependency_overrides = self._overridden_by.dependency_overrides
        async with self.app.router.lifespan_context(self.app) as state:
            yield state or {}

    def provides(self, parameter: Parameter, /) -> bool:
        """Check whether a parameter has `Depends` as its default or in its annotation.

        Args:
            parameter: The parameter.

        Returns:
            `True` if FastAPI supplies the parameter.
        """
        return any(isinstance(marker, params.Depends) for marker in get_markers(parameter))

    def prepare(self, parameters: Sequence[Parameter], /) -> Supply:
        """Add a route with these dependencies to the private application.

        Args:
            parameters: The injected parameters of one function.

        Returns:
            A function that calls the route.
        """

        async def endpoint(actorjobs_request: Request, **values: Any) -> Response:
            await actorjobs_request.scope["actorjobs.call"](**values)
            return Response()

        request = Parameter("actorjobs_request", Parameter.KEYWORD_ONLY, annotation=Request)
        keywords = [parameter.replace(kind=Parameter.KEYWORD_ONLY) for parameter in parameters]
        vars(endpoint)["__signature__"] = Signature([request, *keywords])
        self.app.add_api_route("/", endpoint)
        route = self.app.routes[-1]

        async def supply(call: Callable[..., Awaitable[None]]) -> None:
            self.app.dependency_overrides = self._overridden_by.dependency_overrides
            # Calling the route instead of the application keeps instrumentation from reporting an HTTP request.
            async with AsyncExitStack() as stack:
                scope = _build_scope(self.app) | {"actorjobs.call": call, EXIT_STACK_KEY: stack}
                try:
                    await route.handle(scope, _receive_empty_body, _discard)
                except RequestValidationError as error:
                    missing = ", ".join(" ".join(map(str, detail["loc"])) for detail in error.errors())
                    raise Fail(
                        f"A dependency needs values from an HTTP request ({missing}), but a run has no request. "
                        "Use a provider that reads `current_tenant()` or `current_context()` instead."
                    ) from None

        vars(supply)[REQUEST_PARAMETERS] = find_request_parameters(route)
        return supply


def _build_scope(app: FastAPI) -> dict[str, Any]:
    ctx = running_context()
    state: object = None if ctx is None else ctx.app
    return {
        "type": "http",
        "method": "GET",
        "path": "/",
        "headers": [],
        "query_string": b"",
        "app": app,
        "state": dict(cast("Mapping[str, Any]", state)) if isinstance(state, Mapping) else {},
    }


async def _receive_empty_body() -> Message:
    return {"type": "http.request", "body": b""}


async def _discard(_message: Message) -> None:
    """Ignore a message of the response."""
