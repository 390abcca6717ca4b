"""Tests for actors on the Workers page and the overview."""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator
from dataclasses import replace
from html import unescape

import pytest

import actorjobs as aj
from actorjobs._store.records import WorkerMetadata
from actorjobs.web import Dashboard, User
from tests.store.conformance.support import envelope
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


async def test_worker_with_an_unavailable_queue_is_degraded(client: aj.Runtime) -> None:
    await register_workers(client.store, failing=FAILING)
    text = await read_text(client, "/workers")
    assert "1 active worker (1 degraded)" in text
    assert "failing process 1 degraded" in text
    assert f"Queue mail is unavailable: An actor failed to start: {HOSTILE_ERROR}" in text
    assert "Start one" not in text
    await register_workers(client.store, healthy=HEALTHY)
    assert "2 active workers (1 degraded)" in await read_text(client, "/workers")
    messages = [finding.message for finding in await client.diagnose()]
    assert "2 active workers (1 degraded), 0 declared dead in the last day" in messages


@pytest.mark.parametrize("path", ["/workers", "/"])
async def test_errors_require_the_payloads_permission(client: aj.Runtime, path: str) -> None:
    await register_workers(client.store, failing=FAILING)
    assert HOSTILE_ERROR in await read_text(client, path, SUPPORT)
    text = await read_text(client, path, VIEWER)
    assert "ada@example.org" not in text
    assert "mail is unavailable" in text


@pytest.mark.slow
async def test_only_workers_that_claim_runs_are_active(client: aj.Runtime, clock: aj.VirtualClock) -> None:
    await register_workers(client.store, silent=HEALTHY)
    await clock.advance(20)
    await register_workers(client.store, leaving=HEALTHY)
    await client.store.workers.heartbeat("leaving", is_draining=True)
    await client.store.dispatches.insert([envelope(queue="mail")])
    summary = "No active workers, 1 shutting down, 1 unresponsive"
    text = await read_text(client, "/workers")
    assert summary in text
    assert "leaving process 1 shutting down" in text
    assert any(finding.message.startswith(summary) for finding in await client.diagnose())
    assert "no worker" in await read_text(client, "/queues")
    assert "No worker is consuming queue mail" in await read_text(client, "/")
    [waiting] = await client.runs.list()
    assert (await client.runs.explain(waiting.id)).status == "no worker"


@pytest.mark.parametrize(
    ("metadata", "expected"), [(FAILING, " 2 unavailable"), (RESTARTING, "0 of 1 1 unavailable"), (HEALTHY, "0 of 2")]
)
async def test_slots_of_failing_actors_are_unavailable(
    client: aj.Runtime, metadata: WorkerMetadata, expected: str
) -> None:
    await register_workers(client.store, worker=metadata)
    await client.store.dispatches.insert([envelope(queue="mail")])
    text = await read_text(client, "/queues")
    assert expected in text
    assert ("0 of 2" in text) is (metadata is HEALTHY)


async def test_actor_error_has_a_time_and_ends_with_the_recovery(client: aj.Runtime, clock: aj.VirtualClock) -> None:
    failing = replace(RESTARTING.actors["mail"], last_error_at=clock.now())
    await register_workers(client.store, worker=replace(HEALTHY, actors={"mail": failing}))
    assert f"Last error at {clock.now():%H:%M:%S}: " in await read_text(client, "/workers")
    await client.store.workers.update_metadata("worker", replace(HEALTHY, actors={"mail": replace(failing, ready=2)}))
    text = await read_text(client, "/workers")
    assert f"Recovered from an error at {clock.now():%H:%M:%S}" in text
    assert "Last error" not in text


@pytest.mark.slow
async def test_new_worker_is_shown_as_soon_as_the_change_is_signaled(
    client: aj.Runtime, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs.web._cache.FRESH_SECONDS", 0)
    monkeypatch.setattr("actorjobs.web._cache.MIN_TTL_FACTOR", 0)
    browser = make_browser(Dashboard(client, authorize=lambda _: SUPPORT))
    assert "No active workers" in (await browser.get("/")).text
    token = await client.store.runs.change_token()
    await register_workers(client.store, healthy=HEALTHY)
    assert await client.store.runs.change_token() != token
    assert "No active workers" not in (await browser.get("/")).text
