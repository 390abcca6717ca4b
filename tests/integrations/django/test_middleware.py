"""The tenant of a request and its streamed body. These tests need no Django settings."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest
from django.core.exceptions import BadRequest
from django.core.signals import request_finished
from django.http import HttpResponse, StreamingHttpResponse

import actorjobs as aj
from actorjobs.integrations.django import middleware

TEXT = "text/plain; charset=utf-8"


async def resolve_async(request: Any) -> Any:
    return request


@pytest.fixture(autouse=True, params=[lambda request: request, resolve_async], ids=["sync", "async"])
def use_request_as_tenant(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(middleware, "load_tenant_resolver", lambda: request.param)
    monkeypatch.setattr(request_finished, "send", lambda sender: None)  # Its receivers read the settings.


def test_view_runs_as_a_valid_tenant() -> None:
    handle: Any = middleware.TenantMiddleware(lambda _: HttpResponse(str(aj.current_tenant()), content_type=TEXT))
    assert handle("acme").content == b"acme"
    with aj.tenant("other"):
        assert handle(None).content == b"None"
    with pytest.raises(BadRequest):
        handle("")


def test_sync_body_keeps_its_tenant_until_it_is_closed() -> None:
    closed_as: list[str | None] = []

    def body() -> Iterator[str]:
        try:
            yield str(aj.current_tenant())
        finally:
            closed_as.append(aj.current_tenant())

    handle: Any = middleware.TenantMiddleware(lambda _: StreamingHttpResponse(body(), content_type=TEXT))
    response = handle("acme")
    assert next(iter(response)) == b"acme"
    assert aj.current_tenant() is None
    response.close()
    assert list(handle("other")) == [b"other"]
    assert closed_as == ["acme", "other"]


async def test_async_body_keeps_its_tenant_until_a_disconnect() -> None:
    seen: list[str | None] = []

    async def body() -> AsyncIterator[str]:
        try:
            yield str(aj.current_tenant())
            with aj.tenant("inner"):
                yield "entered"
                yield str(aj.current_tenant())
        finally:
            seen.append(aj.current_tenant())

    async def view(_: object) -> StreamingHttpResponse:
        seen.append(aj.current_tenant())
        return StreamingHttpResponse(body(), content_type=TEXT)

    handle: Any = middleware.TenantMiddleware(view)
    chunks = aiter(await handle("acme"))
    assert await anext(chunks) == b"acme"
    assert aj.current_tenant() is None
    await chunks.aclose()
    assert seen == ["acme", "acme"]
    assert [chunk async for chunk in await handle("other")] == [b"other", b"entered", b"inner"]
