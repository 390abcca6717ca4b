"""Tests for actors on the Workers page and the overview."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator
from html import unescape

import pytest

import actorjobs as aj
from actorjobs.web import Dashboard, User
from tests.support.actor_status import FAILING, HEALTHY, HOSTILE_ERROR, RESTARTING, register_workers
from tests.web.conftest import make_browser

SUPPORT = User(name="ann", role="support")
VIEWER = User(name="bob", role="viewer")


@pytest.fixture
async def client(runs_url: str, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    async with aj.Runtime(store=runs_url, clock=clock).client() as runtime:
        yield runtime


async def read_text(runtime: aj.Runtime, path: str, user: User = SUPPORT) -> str:
    """Return a page's text without its markup."""
    response = await make_browser(Dashboard(runtime, authorize=lambda _: user)).get(path)
    assert response.status_code == 200
    return " ".join(unescape(re.sub(r"<[^>]+>", " ", response.text)).split())


async def test_actors_are_shown(client: aj.Runtime) -> None:
    await register_workers(client.store, healthy=HEALTHY, restarting=RESTARTING)
    text = await read_text(client, "/workers")
    assert "2 active workers" in text
    assert "degraded" not in text
    assert "Mailer 2 of 2 ready No restarts" in text
    assert "Mailer 1 of 2 ready Restarts: 12 start failed, 3 not alive, 4 requested," in text
    assert f"Last error: {HOSTILE_ERROR}" in text


async def test_worker_with_an_unavailable_queue_is_not_active(client: aj.Runtime) -> None:
    await register_workers(client.store, failing=FAILING)
    text = await read_text(client, "/workers")
    assert "No active workers, 1 degraded worker" in text
    assert "failing process 1 degraded" in text
    assert f"Queue mail is unavailable: An actor failed to start: {HOSTILE_ERROR}" in text
    assert "Start one" not in text
    await register_workers(client.store, healthy=HEALTHY)
    assert "1 active worker, 1 degraded worker" in await read_text(client, "/workers")
    messages = [finding.message for finding in await client.diagnose()]
    assert "1 active, 1 degraded, 0 declared dead in the last day" in messages


@pytest.mark.parametrize("path", ["/workers", "/"])
async def test_errors_require_the_payloads_permission(client: aj.Runtime, path: str) -> None:
    await register_workers(client.store, failing=FAILING)
    assert HOSTILE_ERROR in await read_text(client, path, SUPPORT)
    text = await read_text(client, path, VIEWER)
    assert "ada@example.org" not in text
    assert "mail is unavailable" in text
