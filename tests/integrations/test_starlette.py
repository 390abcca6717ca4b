"""Tests for the ASGI middleware, without a server."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from starlette.exceptions import HTTPException

import actorjobs as aj
from actorjobs._jobs.tenant import is_anonymous
from actorjobs.integrations.starlette import TenantMiddleware


@pytest.mark.parametrize(
    ("kind", "tenant", "expected"),
    [("http", 7, ("7", False)), ("websocket", None, (None, True)), ("lifespan", 7, (None, False))],
)
async def test_only_the_application_sees_the_tenant(kind: str, tenant: int | None, expected: Any) -> None:
    seen = []

    async def observe(*_message: object) -> None:
        seen.append((aj.current_tenant(), is_anonymous()))

    async def app(_scope: Any, receive: Any, send: Any) -> None:
        await send(await receive())
        await observe()

    await TenantMiddleware(app, AsyncMock(return_value=tenant))({"type": kind}, observe, observe)
    await observe()
    assert seen == [(None, False), (None, False), expected, (None, False)]


@pytest.mark.parametrize(
    ("kind", "outcome", "expected"),
    [("http", "", {"status": 400}), ("http", HTTPException(403), {"status": 403}), ("websocket", "", {"code": 1008})],
)
async def test_rejected_request_never_reaches_the_application(kind: str, outcome: Any, expected: Any) -> None:
    app = AsyncMock()
    send = AsyncMock()
    await TenantMiddleware(app, Mock(side_effect=[outcome]))({"type": kind}, AsyncMock(), send)
    assert expected.items() <= send.await_args_list[0].args[0].items()
    app.assert_not_called()
