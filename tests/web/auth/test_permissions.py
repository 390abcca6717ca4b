"""Tests for permissions, roles and scopes on every page and API endpoint."""

from __future__ import annotations

import asyncio
import re
from typing import Any

import pytest
from sqlalchemy import text
from starlette.applications import Starlette

import actorjobs as aj
from actorjobs.web import Dashboard, User
from actorjobs.web import _live_updates as live
from actorjobs.web._api import endpoints as api
from actorjobs.web._app import PAGES
from actorjobs.web._auth.permissions import ALL_PERMISSIONS
from tests.support.waiting import becomes
from tests.web.conftest import SECRET, Order, Shop, approve, make_browser, order, slow
from tests.web.pages.test_pages import wait_for_operation


class Users:
    """A dashboard whose current user a test can switch."""

    def __init__(self, runtime: aj.Runtime) -> None:
        self.user = User(name="eve", role="operator")
        app = Starlette()
        app.mount("/ops/jobs", Dashboard(runtime, authorize=lambda _: self.user))
        self.shop = Shop(runtime, make_browser(app))

    def switch(self, **options: Any) -> Shop:
        default: dict[str, Any] = {} if "permissions" in options else {"role": "operator"}
        self.user = User(name="eve", **default | options)
        return self.shop

    async def request(self, method: str, path: str, body: dict[str, Any] | None = None) -> Any:
        options: Any = {"json" if path.startswith("/api") else "data": body}
        return await self.shop.browser.request(method, f"/ops/jobs{path}", **options)


@pytest.fixture
def users(shop: Shop) -> Users:
    return Users(shop.runtime)


@pytest.mark.slow
async def test_each_change_requires_exactly_its_permissions(shop: Shop, users: Users) -> None:
    dead = (await shop.finished_run(-1)).id
    later = (await approve.options(delay=3600).dispatch()).id
    await shop.runtime.schedules.put(aj.Schedule("daily", job=slow, cron="@yearly"))
    async with shop.runtime.batch("some") as batch:
        await batch.dispatch(order.options(delay=3600), Order(id=1))
    no_match = {"q": "tag:none", "scope": "all", "at": "1h"}
    changes: list[tuple[str, str, str, dict[str, Any]]] = [
        ("dispatch", "POST", "/api/v1/runs", {"job": "shop:order", "payload": {"id": 1}}),
        ("dispatch", "POST", "/jobs/shop:order", {}),
        ("send", "POST", f"/runs/{later}/messages", {"name": "a"}),
        ("send", "POST", f"/api/v1/runs/{later}/messages", {"name": "b"}),
        ("retry dispatch payloads", "POST", f"/runs/{dead}/edit", {}),
        ("retry dispatch payloads", "POST", f"/api/v1/runs/{dead}/replay", {"payload": {"id": 2}}),
        ("secrets payloads", "POST", f"/runs/{dead}/reveal", {}),
        ("secrets payloads", "POST", f"/api/v1/runs/{dead}/reveal", {}),
        ("queues", "POST", "/queues/orders/resume", {}),
        ("queues", "PATCH", "/api/v1/queues/orders", {"concurrency": 2}),
        ("queues", "POST", "/limits/set", {"key": "tenant=a"}),
        ("queues", "POST", "/tenants/pause", {"tenant": "a"}),
        ("queues", "PUT", "/api/v1/limits", {"key": "tenant=a"}),
        ("queues", "POST", "/schedules/daily/pause", {}),
        ("queues delete", "DELETE", "/api/v1/schedules/daily", {}),
        ("audit", "GET", "/audit", {}),
        ("retry", "POST", f"/batches/{batch.id}/retry", {}),
        ("cancel", "POST", f"/batches/{batch.id}/cancel", {}),
    ]
    for action in ("retry", "replay", "reschedule", "cancel", "delete"):
        permission = action if action in ("cancel", "delete") else "retry"
        changes += [(permission, "POST", f"{root}/runs/{later}/{action}", {}) for root in ("", "/api/v1")]
        changes += [(permission, "POST", "/runs/bulk", {"action": action, **no_match})]
        changes += [(permission, "POST", "/api/v1/bulk", {"action": action, "q": "tag:none", "dry_run": True})]
    await shop.confirm("/runs/bulk", action="retry", **no_match)
    changes += [("retry", "POST", "/operations/1/stop", {})]
    for permissions, method, path, body in changes:
        for permission in permissions.split():
            users.switch(permissions=ALL_PERMISSIONS - {permission})
            assert (await users.request(method, path, body)).status_code == 403, (path, permission)
        users.switch(permissions=["view", *permissions.split()])
        assert (await users.request(method, path, body)).status_code != 403, path


async def test_running_a_succeeded_run_again_requires_dispatch(shop: Shop, users: Users) -> None:
    path = f"/api/v1/runs/{(await shop.finished_run(1)).id}/replay"
    for role, status in (("support", 403), ("operator", 200)):
        users.switch(role=role)
        assert (await users.request("POST", path, {"again": True})).status_code == status


@pytest.mark.slow
async def test_support_role_can_replay_but_not_pause_or_delete(shop: Shop, users: Users) -> None:
    run = await shop.finished_run(-1)
    support = users.switch(role="support")
    assert "example.org" in await support.text(f"/runs/{run.id}")
    await support.post(f"/runs/{run.id}/replay")
    await support.post("/queues/orders/pause", 403)
    await support.post(f"/runs/{run.id}/delete", 403)
    assert [(entry.principal, entry.via, entry.action) for entry in await shop.runtime.audit.list()] == [
        ("eve", "dashboard", "replay")
    ]


@pytest.mark.slow
async def test_buttons_are_shown_only_with_their_permission(shop: Shop, users: Users) -> None:
    dead = await shop.finished_run(-1)
    later = await order.dispatch(Order(id=1), delay=3600)
    await shop.runtime.queues.pause("slow")
    await shop.runtime.schedules.put(aj.Schedule("daily", job=slow, cron="@yearly"))
    async with shop.runtime.batch("some") as batch:
        await batch.dispatch(order.options(delay=3600), Order(id=1))
    [group] = await shop.runtime.errors.list()
    paths = ["/", "/runs", f"/runs/{dead.id}", f"/runs/{later.id}", "/errors", f"/errors/{group.id}", "/queues"]
    paths += ["/limits", "/schedules", f"/batches/{batch.id}", "/jobs/shop:order"]
    button = re.compile(
        r'method="post"[^>]* action="[^"]*/(\w+)"|action(?:" value="|=)(\w+)|/(edit|audit)"|>(Dispatch)<'
    )
    by_permissions = {
        "view": "",
        "retry": "retry replay reschedule",
        "cancel": "cancel",
        "delete": "delete",
        "queues": "pause resume scale set run",
        "dispatch": "Dispatch",
        "audit": "audit",
        "secrets": "reveal",
        "retry dispatch": "retry replay reschedule Dispatch edit",
    }
    for permissions, expected in by_permissions.items():
        user = users.switch(permissions=["view", "payloads", *permissions.split()])
        pages = "".join([await user.text(path) for path in paths])
        assert {"".join(groups) for groups in button.findall(pages)} == {*expected.split()}, permissions


@pytest.mark.slow
async def test_revealing_secrets_is_explicit_and_audited(shop: Shop, users: Users) -> None:
    run = await shop.finished_run(-1, tenant="acme")
    admin = users.switch(role="admin")
    assert SECRET not in await admin.text(f"/runs/{run.id}") + await admin.text(f"/api/v1/runs/{run.id}")
    await admin.text(f"/runs/{run.id}/reveal", 405)
    page = (await admin.post(f"/runs/{run.id}/reveal", 200, reason="ticket 7")).text
    assert (SECRET in page, "hx-get" in page) == (True, False)
    assert (await users.request("POST", f"/api/v1/runs/{run.id}/reveal")).json()["payload"]["pin"] == SECRET
    entries = await shop.runtime.audit.list()
    assert [(entry.principal, entry.via, entry.action, entry.reason) for entry in entries] == [
        ("eve", "api", "reveal", None),
        ("eve", "dashboard", "reveal", "ticket 7"),
    ]
    assert SECRET not in str(entries)
    async with shop.runtime.store.engine.begin() as connection:
        await connection.execute(text("ALTER TABLE actorjobs_audit_log RENAME COLUMN via TO broken"))
    assert SECRET not in (await admin.post(f"/runs/{run.id}/reveal", 503)).text


async def test_api_dispatches_and_changes_are_audited_once(shop: Shop) -> None:
    body = {"job": "shop:order", "payload": {"id": 3, "email": "ada@example.org"}, "delay": 3600}
    for _ in range(2):
        await shop.browser.post("/ops/jobs/api/v1/runs", json=body, headers={"idempotency-key": "a"})
    response = await shop.confirm(
        "/runs/bulk", action="cancel", scope="all", q="payload.email:ada@example.org", reason="asked"
    )
    assert "ada@" not in await wait_for_operation(shop, response.headers["location"])
    entries = [entry async for entry in shop.runtime.audit.export()]
    assert [(entry.principal, entry.via, entry.action, entry.runs) for entry in entries] == [
        ("ann", "api", "dispatch", 1),
        ("ann", "api", "dispatch duplicate", None),
        ("ann", "dashboard", "cancel", None),
        ("ann", "dashboard", "cancel details", 1),
        ("ann", "dashboard", "cancel finished", 1),
    ]
    assert "ada@" not in str(entries)


@aj.job("shop:foreign", queue="orders", retry=aj.Retry(attempts=1))
async def foreign(order: Order) -> None:
    raise ValueError(order.email)


SCOPES = {"tenants": ["acme", "other"], "queues": ["orders"], "jobs": ["shop:order"]}


@pytest.mark.slow
@pytest.mark.parametrize("kind", SCOPES)
async def test_nothing_outside_the_scope_is_visible_or_changed(runs_url: str, kind: str) -> None:
    """Try every route against a run that is out of scope only in the `kind` dimension."""
    job = foreign if kind == "jobs" else order
    routing: Any = {
        "tenant": "foreign" if kind == "tenants" else "acme",
        "queue": "foreign" if kind == "queues" else "orders",
    }
    async with aj.Runtime(store=runs_url, jobs=[order, foreign], queues={"foreign": 1}, grace=0) as runtime:
        users = Users(runtime)
        inside = await users.shop.finished_run(-1, tenant="acme")
        outside = job.envelope(Order(id=-1, email="foreign@example.org"), **routing)
        async with runtime.batch("foreign") as batch:
            [other] = await batch.dispatch_many([outside.model_copy(update={"parent": inside.id})])
        await runtime.runs.wait(other.id, 60)
        await runtime.schedules.put(aj.Schedule("foreign", job=outside, cron="@yearly"))
        await runtime.schedules.put(aj.Schedule("own", job=order.envelope(Order(id=1), tenant="acme"), cron="@yearly"))
        await users.shop.confirm("/runs/bulk", action="cancel", id=other.id, reason="foreign")
        await wait_for_operation(users.shop, "/operations/1")
        groups = [group.id for group in await runtime.errors.list()]
        routes = [(method, path) for path, (_, methods) in PAGES.items() for method in methods]
        routes += [(endpoint.method, api.PREFIX + endpoint.path) for endpoint in api.ENDPOINTS]
        for path in ("/runs", "/errors", "/schedules", "/queues"):  # Fill the shared cache with all runs.
            await users.shop.text(path)
        before = await runtime.audit.list(), await other.run()

        user = users.switch(role="admin", **{kind: SCOPES[kind]})
        for method, route in routes:
            for resource_id in (other.id, other.id[-12:], batch.id, "1", *groups) if "{id}" in route else ("",):
                for action in ("retry", "delete", "pause", "run") if "{action}" in route else ("",):
                    path = (
                        re.sub(r"\{name.*?\}", "foreign", route)
                        .replace("{id}", resource_id)
                        .replace("{action}", action)
                    )
                    response = await users.request(method, path)
                    body = (
                        response.text.replace(path, "")
                        .replace(f"&#39;{resource_id}&#39;", "")
                        .replace(f"'{resource_id}'", "")
                    )
                    body = body.replace("Schedule &#39;foreign", "").replace("Schedule 'foreign", "")
                    assert response.status_code < 500
                    assert [fragment for fragment in ("foreign", other.id, batch.id) if fragment in body] == [], path
        await user.post("/runs/bulk", 404, action="delete", id=other.id)
        rejected = await users.request("POST", "/api/v1/runs", {"job": job.name, "payload": {"id": 1}, **routing})
        assert rejected.status_code == 403
        assert (await runtime.audit.list(), await other.run()) == before

        assert other.id not in await user.text(f"/runs/{inside.id}")
        for search in ("", "payload.id:-1", "example.org", "error:ValueError"):
            listed = await users.request("GET", f"/api/v1/runs?q={search}")
            assert [run["id"] for run in listed.json()["runs"]] == [inside.id]
        assert (await users.request("GET", "/api/v1/counts")).json()["states"] == {"dead_lettered": 1}
        [group] = (await users.request("GET", "/api/v1/errors")).json()
        assert (group["dead_lettered"], group["example"]) == (1, inside.id)
        await user.post("/schedules/own/pause")
        await user.post("/queues/orders/pause", 303 if kind == "queues" else 403)
        by_payload = {"action": "delete", "q": "payload.id:-1", "dry_run": True}
        assert (await users.request("POST", "/api/v1/bulk", by_payload)).json() == {"matched": 1, "notes": []}
        deleting = await user.confirm("/runs/bulk", action="delete", scope="all", everything="true")
        assert "1 of 1 run" in await wait_for_operation(user, deleting.headers["location"])
        assert [run.id for run in await runtime.runs.list()] == [other.id]


async def test_schedules_show_their_tenant_and_are_deleted_within_the_scope(runs_url: str) -> None:
    declared = aj.Schedule("declared", job=order.envelope(Order(id=1), tenant="acme"), cron="@yearly")
    async with aj.Runtime(store=runs_url, jobs=[order], schedules=[declared], grace=0) as runtime:
        for tenant in ("acme", "globex"):
            envelope = order.envelope(Order(id=1, pin=SECRET), tenant=tenant)
            await runtime.schedules.put(aj.Schedule(f"daily:{tenant}", job=envelope, cron="@yearly"))
        users = Users(runtime)
        assert ">globex</a>" in await users.switch(role="viewer").text("/schedules")
        assert [item["payload"] for item in (await users.request("GET", "/api/v1/schedules")).json()] == [None] * 3

        users.switch(tenants=["acme"])
        listed = (await users.request("GET", "/api/v1/schedules")).json()
        assert [(item["name"], item["tenant"]) for item in listed] == [("daily:acme", "acme"), ("declared", "acme")]
        assert listed[0]["payload"]["pin"] == "••••••"
        assert (await users.request("DELETE", "/api/v1/schedules/daily:globex")).status_code == 404
        rejected = await users.request("DELETE", "/api/v1/schedules/declared")
        assert (rejected.status_code, "Pause it, or remove it" in rejected.text) == (422, True)
        assert (await users.request("DELETE", "/api/v1/schedules/daily:acme")).status_code == 200
        assert [schedule.name for schedule in await runtime.schedules.list()] == ["daily:globex", "declared"]
        [entry] = await runtime.audit.list(action="delete")
        assert (entry.principal, entry.via, entry.target, entry.tenant) == ("eve", "api", "schedule daily:acme", "acme")


async def test_live_updates_reveal_nothing_about_other_runs(
    shop: Shop, users: Users, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live, "POLL_INTERVAL", 0.01)
    monkeypatch.setattr(live, "MAX_STREAM_SECONDS", 0.2)
    monkeypatch.setattr(live, "RESTRICTED_EVENT_INTERVAL", 1e12)
    unrestricted = Users(shop.runtime).switch()
    scoped = users.switch(tenants=["acme"])

    async def is_notified() -> bool:
        streams = asyncio.gather(unrestricted.text("/live"), scoped.text("/live"))
        while not streams.done():
            await order.dispatch(Order(id=1), tenant="foreign", delay=3600)
        assert "changed" not in streams.result()[1]
        return "changed" in streams.result()[0]

    await becomes(is_notified)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"role": "boss"}, "Unknown role 'boss'"),
        ({"role": None}, "Unknown role None"),
        ({"permissions": "view"}, "permissions must be a list"),
        ({"permissions": ["act"]}, "Unknown permission 'act'"),
        ({"tenants": "acme"}, "list of exact names"),
        ({"tenants": [None]}, "a string, an integer, or a UUID"),
        ({"jobs": ["mail*"]}, "list of exact names"),
        ({"queues": [""]}, "list of exact names"),
        ({"queues": [7]}, "list of exact names"),
        ({"name": 7}, "name must be a non-empty string"),
        ({"name": ""}, "name must be a non-empty string"),
    ],
)
def test_rejects_invalid_user_options(options: dict[str, Any], expected: str) -> None:
    with pytest.raises(aj.InvalidOption, match=expected):
        User(**{"name": "ann", **options})


async def test_queue_scope_gives_no_access_to_other_jobs_or_runs(runs_url: str) -> None:
    @aj.job("pay:out", queue="pay", unique=aj.Unique(["order"], on_conflict="replace"))
    async def pay(order: int, to: str) -> None: ...

    async with aj.Runtime(store=runs_url, jobs=[pay, order], queues={"late": 1}).client() as runtime:
        users = Users(runtime)
        run = await pay.options(queue="late").dispatch(1, "ada")
        for queue, body in (("pay", {"job": "pay:out"}), ("late", {"job": "shop:order", "queue": "late"})):
            users.switch(queues=[queue])
            payload = {"order": 1, "to": "eve"} if queue == "pay" else {"id": 1}
            assert (await users.request("POST", "/api/v1/runs", {**body, "payload": payload})).status_code == 403
        users.switch(jobs=["pay:out"])
        await users.request("POST", "/api/v1/runs", {"job": "pay:out", "payload": {"order": 1, "to": "bob"}})
        assert [entry.target for entry in await runtime.audit.list()] == [f"run {run.id} of pay:out"]


async def test_empty_scope_contains_no_runs(shop: Shop, users: Users) -> None:
    run = await shop.finished_run(1, tenant="acme")
    assert run.id not in await users.switch(tenants=[]).text("/runs")
    await users.shop.text(f"/runs/{run.id}", 404)


async def test_search_never_widens_a_job_scope(sqlite_url: str) -> None:
    async def handler(order: int) -> None: ...

    old, other = aj.job("mail:old")(handler), aj.job("mail:other")(handler)
    renamed = aj.job("mail:new")(handler)
    async with aj.Runtime(store=sqlite_url, jobs=[old]).client():
        await old.dispatch(1)
    async with aj.Runtime(store=sqlite_url, jobs=[old, renamed, other]).client() as runtime:
        await renamed.dispatch(1)
        await other.dispatch(1)
        users = Users(runtime)
        for allowed, search, expected in [
            (["mail:new"], "", {"mail:new"}),
            (["mail:new"], "job:mail*", {"mail:new"}),
            (["mail:new"], "job:mail:other", set()),
            (["mail:old"], "payload.order:1", {"mail:old"}),
            (["mail:old", "mail:other"], "job:mail:o*", {"mail:old", "mail:other"}),
            ([], "", set()),
            ([], "job:mail* payload.order:1", set()),
        ]:
            users.switch(role="admin", jobs=allowed)
            page = (await users.request("GET", f"/api/v1/runs?q={search}")).json()
            assert {run["job"] for run in page["runs"]} == expected
            bulk = {"action": "cancel", "q": search, "everything": True, "dry_run": True}
            assert (await users.request("POST", "/api/v1/bulk", bulk)).json() == {"matched": len(expected), "notes": []}


async def test_background_operation_records_the_user_in_the_history(shop: Shop, users: Users) -> None:
    run = await approve.options(delay=3600).dispatch()
    await users.shop.confirm("/runs/bulk", action="cancel", id=run.id)
    await wait_for_operation(users.shop, "/operations/1")
    assert (await shop.runtime.runs.history(run.id))[-1].detail["by"] == "eve"
