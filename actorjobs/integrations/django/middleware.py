"""Set the current tenant for each Django request."""

# asgiref uses the deprecated `asyncio.iscoroutinefunction` only before Python 3.12.
# pyright: reportDeprecated=false

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Generator, Iterator
from contextlib import aclosing, contextmanager
from functools import cache, partial
from inspect import isawaitable
from typing import Any

from asgiref.sync import async_to_sync, iscoroutinefunction, markcoroutinefunction, sync_to_async
from django.core.exceptions import BadRequest
from django.http import HttpRequest

from actorjobs._compat.django import get_async_body, streams_os_file
from actorjobs._jobs.options.spec import check_tenant
from actorjobs._jobs.tenant import current_tenant, request_tenant, tenant
from actorjobs.errors import InvalidOption
from actorjobs.integrations.django._settings import load_tenant_resolver

__all__ = ["TenantMiddleware"]


class TenantMiddleware:
    """Django middleware that sets the current tenant for each request and its streamed body.

    `ACTORJOBS["resolve_tenant"]` is the dotted path of a sync or async function that
    takes the request and returns a `Tenant` or `None`. It may use the ORM, and may raise
    `PermissionDenied` or `Http404`.

    A request without a tenant is anonymous, so it cannot reach a tenant's runs. An
    invalid tenant name results in a 400 response.

    The resolver runs before the view. Django REST framework authenticates inside the
    view, so `request.user` is still anonymous for a request with a token. Such requests
    would share their runs and idempotency keys across tenants, so the resolver must
    authenticate the token itself. See `docs/integrations/django.md`.

    Args:
        get_response: The next middleware or the view, which may be sync or async.

    Raises:
        InvalidOption: The setting is missing, or does not name a function.
    """

    sync_capable = True
    async_capable = True

    def __init__(self, get_response: Callable[[HttpRequest], Any]) -> None:
        self._get_response = get_response
        self._resolve = load_tenant_resolver()
        if iscoroutinefunction(get_response):
            markcoroutinefunction(self)

    def __call__(self, request: HttpRequest) -> Any:
        """Return the response, or an awaitable of the response in an async stack."""
        if iscoroutinefunction(self):
            return self._call_async(request)
        name = self._resolve_sync(request)
        with request_tenant(name):
            return _bind_body(self._get_response(request), name)

    async def _call_async(self, request: HttpRequest) -> Any:
        if iscoroutinefunction(self._resolve):
            name = _check_name(await self._resolve(request))
        else:
            name = await sync_to_async(self._resolve_sync)(request)
        with request_tenant(name):
            return _bind_body(await self._get_response(request), name)

    def _resolve_sync(self, request: HttpRequest) -> str | None:
        result = self._resolve(request)
        return _check_name(async_to_sync(_wait)(result) if isawaitable(result) else result)


async def _wait(result: Awaitable[object]) -> object:
    return await result


def _check_name(name: object) -> str | None:
    try:
        return None if name is None else check_tenant(name)
    except InvalidOption as error:
        raise BadRequest(str(error)) from None


def _bind_body(response: Any, name: str | None) -> Any:
    """Apply the tenant to a streamed body, which runs after the middleware has returned."""
    if not response.streaming or streams_os_file(response):  # Wrapping a file would disable `sendfile`.
        return response
    scope = _BodyScope(name)
    if response.is_async:
        body = get_async_body(response)
        response.streaming_content = scope.stream_async(body)
        response.actorjobs_close_body = partial(scope.close_async, body)
        response.__class__ = _build_closing_class(response.__class__)
    else:
        response.streaming_content = scope.stream(response.streaming_content)
    response.close = partial(scope.call, response.close)  # This runs the cleanup of an unfinished body.
    return response


class _BodyScope:
    """The tenant of a streamed body, which must not reach the server between chunks."""

    def __init__(self, name: str | None) -> None:
        self._request_tenant = name
        self._current_tenant = name

    @contextmanager
    def _resume(self) -> Generator[None]:
        with request_tenant(self._request_tenant), tenant(self._current_tenant):
            yield
            self._current_tenant = current_tenant()  # The body may yield inside its own `tenant` block.

    def call(self, function: Callable[[], object]) -> None:
        with self._resume():
            function()

    def stream(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        while True:
            with self._resume():
                try:
                    chunk = next(chunks)
                except StopIteration:
                    return
            yield chunk

    async def stream_async(self, chunks: AsyncIterator[object]) -> AsyncIterator[object]:
        while True:
            with self._resume():
                try:
                    chunk = await anext(chunks)
                except StopAsyncIteration:
                    return
            yield chunk

    async def close_async(self, chunks: AsyncIterator[object]) -> None:
        if isinstance(chunks, AsyncGenerator):
            with self._resume():
                await chunks.aclose()


@cache
def _build_closing_class(response_class: type[Any]) -> type[Any]:
    """Return a subclass that awaits `actorjobs_close_body` when the server stops iterating.

    After a disconnect, Django closes only the iterator from `__aiter__`. It leaves the
    body to the garbage collector, which may run during another tenant's request.
    """

    async def iterate(response: Any) -> AsyncIterator[bytes]:
        try:
            async with aclosing(response_class.__aiter__(response)) as chunks:
                async for chunk in chunks:
                    yield chunk
        finally:
            await response.actorjobs_close_body()

    return type(response_class.__name__, (response_class,), {"__aiter__": iterate})
