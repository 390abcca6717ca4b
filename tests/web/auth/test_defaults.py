"""Tests for what a user gets without a role, and for what a restricted user may read."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from starlette.applications import Starlette

import actorjobs as aj
from actorjobs.web import Dashboard, Tokens, User
from tests.web.conftest import Shop, make_browser, slow

REASON = "globex is flooding us"


def open_as(runtime: aj.Runtime, result: Any) -> Any:
    app = Starlette()
    app.mount("/ops", Dashboard(runtime, authorize=lambda _: result))
    return make_browser(app)


async def test_user_without_a_role_can_only_view(shop: Shop, tmp_path: Path) -> None:
    (tmp_path / "tokens.toml").write_text('[ann]\ntoken = "token-of-ann-0123"\n')
    run = await slow.options(delay=3600).dispatch()
    for user in (User(name="ann"), Tokens.read(tmp_path / "tokens.toml").user("token-of-ann-0123")):
        browser = open_as(shop.runtime, user)
        assert (await browser.get(f"/ops/api/v1/runs/{run.id}")).status_code == 200
        assert (await browser.post(f"/ops/api/v1/runs/{run.id}/cancel", json={})).status_code == 403
        assert (await browser.post("/ops/api/v1/runs", json={"job": slow.name})).status_code == 403


async def test_authorize_must_return_a_user_to_grant_access(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    assert (await open_as(shop.runtime, False).get("/ops/")).status_code == 403
    assert (await open_as(shop.runtime, True).get("/ops/")).status_code == 503
    assert "Expected authorize to return a User or None, got bool." in caplog.text


@pytest.mark.parametrize(
    ("scope", "readable"),
    [
        ({}, {"list", "page", "explain"}),
        ({"queues": ["slow"]}, {"list"}),
        ({"tenants": ["acme"]}, set()),
        ({"jobs": [slow.name]}, set()),
    ],
)
async def test_pause_reasons_stay_within_the_scope(shop: Shop, scope: dict[str, Any], readable: set[str]) -> None:
    await shop.runtime.queues.pause("slow", reason=REASON)
    await shop.runtime.limits.pause("queue=slow", reason=REASON)
    run = await slow.options(tenant="acme").dispatch()
    browser = open_as(shop.runtime, User(name="ann", role="support", **scope))
    paths = {"list": "/runs", "page": f"/runs/{run.id}", "explain": f"/api/v1/runs/{run.id}/explain"}
    texts = {name: (await browser.get(f"/ops{path}")).text for name, path in paths.items()}
    assert all("paused" in text for text in texts.values())
    assert {name for name, text in texts.items() if REASON in text} == readable


async def test_explain_omits_pause_reasons_for_a_tenant(shop: Shop) -> None:
    await shop.runtime.queues.pause("slow", reason=REASON)
    run = await slow.options(tenant="acme").dispatch()
    assert f"Queue slow is paused: {REASON}." in (await shop.runtime.runs.explain(run.id)).reasons
    with aj.tenant("acme"):
        assert "Queue slow is paused." in (await shop.runtime.runs.explain(run.id)).reasons
