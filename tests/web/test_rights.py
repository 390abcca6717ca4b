"""Rights, roles and scopes, on every page and in every call of the API."""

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
from tests.web.conftest import SECRET, Order, Shop, approve, browser_on, order, slow
from tests.web.test_pages import done


class Users:
    """Lets a test say who makes the requests."""

    def __init__(self, shop: Shop) -> None:
        self.user = User(name="eve")
        app = Starlette()
        app.mount("/ops/jobs", Dashboard(shop.runtime, authorize=lambda _: self.user))
        self.shop = Shop(shop.runtime, browser_on(app))

    def be(self, **options: Any) -> Shop:
        self.user = User(name="eve", **options)
        return self.shop

    async def ask(self, method: str, path: str, body: dict[str, Any] | None = None) -> Any:
        given: Any = {"json" if path.startswith("/api") else "data": body}
        return await self.shop.browser.request(method, f"/ops/jobs{path}", **given)


@pytest.fixture
def users(shop: Shop) -> Users:
    return Users(shop)


async def test_each_change_needs_its_right_and_no_other(shop: Shop, users: Users) -> None:
    dead, later = (await shop.over(-1)).id, (await approve.options(delay=3600).dispatch()).id
    await shop.runtime.schedules.put(aj.Schedule("daily", job=slow, cron="@yearly"))
    async with shop.runtime.batch("some") as batch:
        await batch.dispatch(order.options(delay=3600), Order(id=1))
    none = {"q": "tag:none", "scope": "all", "at": "1h"}
    changes: list[tuple[str, str, str, dict[str, Any]]] = [
        ("dispatch", "POST", "/api/v1/runs", {"job": "shop:order", "payload": {"id": 1}}),
        ("dispatch", "POST", "/jobs/shop:order", {}),
        ("dispatch", "POST", f"/runs/{later}/messages", {"name": "a"}),
        ("dispatch", "POST", f"/api/v1/runs/{later}/messages", {"name": "b"}),
        ("retry dispatch payloads", "POST", f"/runs/{dead}/edit", {}),
        ("retry dispatch payloads", "POST", f"/api/v1/runs/{dead}/replay", {"payload": {"id": 2}}),
        ("secrets payloads", "POST", f"/runs/{dead}/reveal", {}),
        ("secrets payloads", "POST", f"/api/v1/runs/{dead}/reveal", {}),
        ("queues", "POST", "/queues/orders/resume", {}),
        ("queues", "PATCH", "/api/v1/queues/orders", {"concurrency": 2}),
        ("queues", "POST", "/limits/set", {"key": "tenant=a"}),
        ("queues", "PUT", "/api/v1/limits", {"key": "tenant=a"}),
        ("queues", "POST", "/schedules/daily/pause", {}),
        ("audit", "GET", "/audit", {}),
        ("retry", "POST", f"/batches/{batch.id}/retry", {}),
        ("cancel", "POST", f"/batches/{batch.id}/cancel", {}),
    ]
    for verb in ("retry", "replay", "reschedule", "cancel", "delete"):
        right = verb if verb in ("cancel", "delete") else "retry"
        changes += [(right, "POST", f"{root}/runs/{later}/{verb}", {}) for root in ("", "/api/v1")]
        changes += [(right, "POST", "/runs/bulk", {"verb": verb, **none})]
        changes += [(right, "POST", "/api/v1/bulk", {"verb": verb, "q": "tag:none", "dry_run": True})]
    changes += [("retry", "POST", "/operations/1/stop", {})]
    for rights, method, path, body in changes:
        for right in rights.split():
            users.be(permissions=ALL_PERMISSIONS - {right})
            assert (await users.ask(method, path, body)).status_code == 403, (path, right)
        users.be(permissions=["view", *rights.split()])
        assert (await users.ask(method, path, body)).status_code != 403, path


async def test_support_replays_but_neither_pauses_nor_deletes(shop: Shop, users: Users) -> None:
    run, support = await shop.over(-1), users.be(role="support")
    assert "example.org" in await support.text(f"/runs/{run.id}")
    await support.post(f"/runs/{run.id}/replay")
    await support.post("/queues/orders/pause", 403)
    await support.post(f"/runs/{run.id}/delete", 403)
    assert [(one.principal, one.via, one.action) for one in await shop.runtime.audit.list()] == [
        ("eve", "dashboard", "replay")
    ]


async def test_buttons_are_shown_to_those_who_may_use_them(shop: Shop, users: Users) -> None:
    dead, later = await shop.over(-1), await order.dispatch(Order(id=1), delay=3600)
    await shop.runtime.queues.pause("slow")
    await shop.runtime.schedules.put(aj.Schedule("daily", job=slow, cron="@yearly"))
    async with shop.runtime.batch("some") as batch:
        await batch.dispatch(order.options(delay=3600), Order(id=1))
    [group] = await shop.runtime.errors.list()
    paths = ["/", "/runs", f"/runs/{dead.id}", f"/runs/{later.id}", "/errors", f"/errors/{group.id}", "/queues"]
    paths += ["/limits", "/schedules", f"/batches/{batch.id}", "/jobs/shop:order"]
    button = re.compile(r'method="post"[^>]* action="[^"]*/(\w+)"|verb(?:" value="|=)(\w+)|/(edit|acts)"|>(Dispatch)<')
    by_right = {
        "view": "",
        "retry": "retry replay reschedule",
        "cancel": "cancel",
        "delete": "delete",
        "queues": "pause resume scale set run",
        "dispatch": "Dispatch",
        "audit": "acts",
        "secrets": "reveal",
        "retry dispatch": "retry replay reschedule Dispatch edit",
    }
    for rights, expected in by_right.items():
        user = users.be(permissions=["view", "payloads", *rights.split()])
        pages = "".join([await user.text(path) for path in paths])
        assert {"".join(found) for found in button.findall(pages)} == {*expected.split()}, rights


async def test_secrets_are_revealed_on_purpose_and_on_record(shop: Shop, users: Users) -> None:
    run, admin = await shop.over(-1, tenant="acme"), users.be(role="admin")
    assert SECRET not in await admin.text(f"/runs/{run.id}") + await admin.text(f"/api/v1/runs/{run.id}")
    await admin.text(f"/runs/{run.id}/reveal", 405)
    page = (await admin.post(f"/runs/{run.id}/reveal", 200, reason="ticket 7")).text
    assert (SECRET in page, "hx-get" in page) == (True, False)
    assert (await users.ask("POST", f"/api/v1/runs/{run.id}/reveal")).json()["payload"]["pin"] == SECRET
    entries = await shop.runtime.audit.list()
    assert [(one.principal, one.via, one.action, one.reason) for one in entries] == [
        ("eve", "api", "reveal", None),
        ("eve", "dashboard", "reveal", "ticket 7"),
    ]
    assert SECRET not in str(entries)
    async with shop.runtime.store.engine.begin() as connection:
        await connection.execute(text("ALTER TABLE actorjobs_audit_log RENAME COLUMN via TO broken"))
    assert SECRET not in (await admin.post(f"/runs/{run.id}/reveal", 503)).text


async def test_dispatches_and_changes_by_the_api_are_on_record_once(shop: Shop) -> None:
    body = {"job": "shop:order", "payload": {"id": 3, "email": "ada@example.org"}, "delay": 3600}
    for _ in range(2):
        await shop.browser.post("/ops/jobs/api/v1/runs", json=body, headers={"idempotency-key": "a"})
    asked = await shop.post("/runs/bulk", verb="cancel", scope="all", q="payload.email:ada@example.org", reason="asked")
    assert "ada@" not in await done(shop, asked.headers["location"])
    entries = [one async for one in shop.runtime.audit.export()]
    assert [(one.principal, one.via, one.action, one.runs) for one in entries] == [
        ("ann", "api", "dispatch", 1),
        ("ann", "api", "dispatch duplicate", None),
        ("ann", "dashboard", "cancel", None),
        ("ann", "dashboard", "cancel ended", 1),
    ]
    assert "ada@" not in str(entries)


@aj.job("shop:foreign", queue="orders", retry=aj.Retry(attempts=1))
async def foreign(order: Order) -> None:
    raise ValueError(order.email)


SCOPES = {"tenants": ["acme", "other"], "queues": ["orders"], "jobs": ["shop:order"]}


@pytest.mark.parametrize("kind", SCOPES)
async def test_nothing_outside_the_scope_is_seen_or_changed(runs_url: str, kind: str) -> None:
    """Every route is tried, also those that are added later. What is outside differs only in this kind."""
    job = foreign if kind == "jobs" else order
    place: Any = {
        "tenant": "foreign" if kind == "tenants" else "acme",
        "queue": "foreign" if kind == "queues" else "orders",
    }
    async with aj.Runtime(store=runs_url, jobs=[order, foreign], queues={"foreign": 1}, grace=0) as runtime:
        users = Users(Shop(runtime, browser_on(Starlette())))
        own = await users.shop.over(-1, tenant="acme")
        outside = job.envelope(Order(id=-1, email="foreign@example.org"), **place)
        async with runtime.batch("foreign") as batch:
            [other] = await batch.dispatch_many([outside.model_copy(update={"parent": own.id})])
        await runtime.runs.wait(other.id, 60)
        await runtime.schedules.put(aj.Schedule("foreign", job=outside, cron="@yearly"))
        await runtime.schedules.put(aj.Schedule("own", job=order.envelope(Order(id=1), tenant="acme"), cron="@yearly"))
        await users.ask("POST", "/runs/bulk", {"verb": "cancel", "id": other.id, "reason": "foreign"})
        await done(users.shop, "/operations/1")
        groups = [group.id for group in await runtime.errors.list()]
        routes = [(method, path) for path, (_, methods) in PAGES.items() for method in methods]
        routes += [(one.method, api.PREFIX + one.path) for one in api.ENDPOINTS]
        for path in ("/runs", "/errors", "/schedules", "/queues"):  # so that shared answers have all runs
            await users.shop.text(path)
        before = await runtime.audit.list(), await other.run()

        user = users.be(role="admin", **{kind: SCOPES[kind]})
        for method, route in routes:
            for thing in (other.id, other.id[-12:], batch.id, "1", *groups) if "{id}" in route else ("",):
                for verb in ("retry", "delete", "pause", "run") if "{verb}" in route else ("",):
                    path = re.sub(r"\{name.*?\}", "foreign", route).replace("{id}", thing).replace("{verb}", verb)
                    answer = await users.ask(method, path)
                    told = answer.text.replace(path, "").replace(f"&#39;{thing}&#39;", "").replace(f"'{thing}'", "")
                    told = told.replace("no schedule &#39;foreign", "")
                    assert answer.status_code < 500
                    assert [word for word in ("foreign", other.id, batch.id) if word in told] == [], path
        await user.post("/runs/bulk", 404, verb="delete", id=other.id)
        refused = await users.ask("POST", "/api/v1/runs", {"job": job.name, "payload": {"id": 1}, **place})
        assert refused.status_code == 403
        assert (await runtime.audit.list(), await other.run()) == before

        assert other.id not in await user.text(f"/runs/{own.id}")
        for search in ("", "payload.id:-1", "example.org", "error:ValueError"):
            listed = await users.ask("GET", f"/api/v1/runs?q={search}")
            assert [run["id"] for run in listed.json()["runs"]] == [own.id]
        assert (await users.ask("GET", "/api/v1/counts")).json()["states"] == {"dead_lettered": 1}
        [group] = (await users.ask("GET", "/api/v1/errors")).json()
        assert (group["dead_lettered"], group["example"]) == (1, own.id)
        await user.post("/schedules/own/pause")
        await user.post("/queues/orders/pause", 303 if kind == "queues" else 403)
        by_payload = {"verb": "delete", "q": "payload.id:-1", "dry_run": True}
        assert (await users.ask("POST", "/api/v1/bulk", by_payload)).json() == {"matched": 1}
        deleting = await user.post("/runs/bulk", verb="delete", scope="all", everything="true")
        assert "1 of 1 run" in await done(user, deleting.headers["location"])
        assert [run.id for run in await runtime.runs.list()] == [other.id]


async def test_live_updates_tell_nothing_of_other_runs(
    shop: Shop, users: Users, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(live, "POLL_INTERVAL", 0.01)
    monkeypatch.setattr(live, "LONGEST_STREAM_SECONDS", 0.2)
    monkeypatch.setattr(live, "BLIND_SECONDS", 1e12)
    everybody, scoped = Users(shop).be(), users.be(tenants=["acme"])

    async def is_told() -> bool:
        streams = asyncio.gather(everybody.text("/live"), scoped.text("/live"))
        while not streams.done():
            await order.dispatch(Order(id=1), tenant="foreign", delay=3600)
        assert "changed" not in streams.result()[1]
        return "changed" in streams.result()[0]

    await becomes(is_told)


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ({"role": "boss"}, "no role 'boss'"),
        ({"role": None}, "no role None"),
        ({"permissions": "view"}, "list of rights"),
        ({"permissions": ["act"]}, "no right 'act'"),
        ({"tenants": "acme"}, "list of whole names"),
        ({"tenants": [None]}, "list of whole names"),
        ({"jobs": ["mail*"]}, "list of whole names"),
        ({"name": ""}, "has a name"),
    ],
)
def test_a_user_that_cannot_be_meant_is_refused(options: dict[str, Any], says: str) -> None:
    with pytest.raises(aj.InvalidOption, match=says):
        User(**{"name": "ann", **options})


async def test_a_queue_in_the_scope_leads_to_no_other_jobs_and_runs(runs_url: str) -> None:
    @aj.job("pay:out", queue="pay", unique=aj.Unique(["order"], on_conflict="replace"))
    async def pay(order: int, to: str) -> None: ...

    async with aj.Runtime(store=runs_url, jobs=[pay, order], queues={"late": 1}).client() as runtime:
        users, run = Users(Shop(runtime, None)), await pay.options(queue="late").dispatch(1, "ada")  # type: ignore[arg-type]
        for queue, asked in (("pay", {"job": "pay:out"}), ("late", {"job": "shop:order", "queue": "late"})):
            users.be(queues=[queue])
            payload = {"order": 1, "to": "eve"} if queue == "pay" else {"id": 1}
            assert (await users.ask("POST", "/api/v1/runs", {**asked, "payload": payload})).status_code == 403
        users.be(jobs=["pay:out"])
        await users.ask("POST", "/api/v1/runs", {"job": "pay:out", "payload": {"order": 1, "to": "bob"}})
        assert [one.target for one in await runtime.audit.list()] == [f"run {run.id} of pay:out"]


async def test_an_empty_scope_has_nothing(shop: Shop, users: Users) -> None:
    run = await shop.over(1, tenant="acme")
    assert run.id not in await users.be(tenants=[]).text("/runs")
    await users.shop.text(f"/runs/{run.id}", 404)
