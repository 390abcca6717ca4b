"""Tests for searches as operators type them, and for the runs that "all matching" selects."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from uuid import uuid4

import httpx
import pytest

import actorjobs as aj
from actorjobs.web import Dashboard, User
from actorjobs.web._search import format_term, get_term, parse_search, with_term
from tests.web.conftest import SECRET, make_browser


class Declined(Exception):
    pass


@aj.job("pay:charge", retry=aj.Retry(attempts=1))
async def charge(ctx: aj.JobContext, data: dict[str, Any]) -> None:
    if "failure" in data and ctx.attempt == 1:
        raise Declined(f"unknown tenant: {data['failure']}")


@dataclass(frozen=True)
class Site:
    runtime: aj.Runtime
    browser: httpx.AsyncClient

    async def add(self, *, tenant: str = "acme", delay: float = 3600, **data: Any) -> str:
        run = await charge.options(tenant=tenant, delay=delay).dispatch(data)
        if not delay:
            await self.runtime.runs.wait(run.id, 60)
        return run.id

    async def search(self, query: str) -> set[str]:
        response = await self.browser.get("/api/v1/runs", params={"q": query})
        assert response.status_code == 200, response.text
        return {run["id"] for run in response.json()["runs"]}

    async def preview(self, query: str, action: str = "delete") -> Any:
        """Return the number of selected runs, or the reason for a refusal."""
        body = {"action": action, "q": query, "dry_run": True}
        result = (await self.browser.post("/api/v1/bulk", json=body)).json()
        return result.get("matched", result.get("detail"))


@pytest.fixture
async def site(every_url: str) -> AsyncGenerator[Site]:
    async with aj.Runtime(store=every_url, jobs=[charge], grace=0) as runtime:
        dashboard = Dashboard(
            runtime, authorize=lambda request: User(name="ann", role=request.headers.get("role", "admin"))
        )
        yield Site(runtime, make_browser(dashboard))


def test_every_formatted_term_parses_back() -> None:
    generator = random.Random(0)
    pieces = [*' \n\t\\"\u201c\u201d\u201e:*#a\u0130\u3000', "state:", "Error: "]
    for _ in range(1000):
        tag, job = ("".join(generator.choices(pieces, k=generator.randrange(6))) for _ in range(2))
        query = with_term(format_term("tag", tag), "job", job)
        assert parse_search(query) == {"tag": tag, "job": job}, query
        assert get_term(query, "tag") == tag


def test_filter_may_have_a_space_after_its_colon() -> None:
    assert parse_search("tenant: acme key: order:7 x") == {
        "tenant": "acme",
        "idempotency_key": "order:7",
        "search": "x",
    }
    assert parse_search("tenant: \u201cAcme Inc\u201d") == {"tenant": "Acme Inc"}
    assert parse_search("tenant: queue:mail") == {"queue": "mail", "search": "tenant:"}
    assert parse_search("KeyError: tenant: x queue:mail") == {"queue": "mail", "search": "KeyError: tenant: x"}
    assert with_term("tenant: acme x", "tenant", None) == "x"


async def test_pasted_text_finds_its_run(site: Site) -> None:
    failed = await site.add(failure="globex", delay=0)
    other = await site.add(order_id=1, email="Ada@Example.org", path="C:\\Users\\new\\", city="İstanbul")
    await site.add(order_id=12, tenant="globex")
    cases = {
        "Declined: unknown tenant: globex": {failed},
        '"Declined: unknown tenant: globex"': {failed},
        f"{__name__}.Declined: unknown tenant: globex": {failed},
        f'"{__name__}.Declined: unknown"': {failed},
        "other.Declined: unknown": set[str](),
        "clined:": set[str](),
        "order_id: 1": {other},
        "email:ada@example.ORG": {other},
        '"C:\\Users\\new"': {other},
        '"C:\\Users\\new\\"': {other},
        "\u201cunknown tenant\u201d": {failed},
        "İstanbul": {other},
        "city:İstanbul": {other},
    }
    for query, expected in cases.items():
        assert await site.search(query) == expected, query
        assert {run.id for run in await site.runtime.runs.list(search=query)} == expected, query
    assert await site.search("tenant: acme") == {failed, other}


async def test_bulk_method_does_not_guess_what_a_search_means(site: Site) -> None:
    await site.add(customer="cus_aB")
    await site.add(customer="cus_Ab")
    for search, expected in {"customer:cus_aB": 1, "customer: cus_aB": 0, "\u201ccus\u201d": 0, "CUS_AB": 2}.items():
        assert (await site.runtime.runs.cancel_many(search=search, dry_run=True)).matched == expected, search


@pytest.mark.slow
async def test_error_class_finds_a_recovered_run_but_does_not_delete_it(site: Site) -> None:
    dead, recovered, canceled = [await site.add(failure="x", delay=0) for _ in range(3)]
    await site.add(delay=0)
    [group] = await site.runtime.errors.list()
    await site.runtime.runs.retry(recovered)
    await site.runtime.runs.wait(recovered, 60)
    await site.runtime.runs.cancel(canceled)
    assert await site.search("error:Declined") == {dead, recovered, canceled}
    assert len(await site.runtime.runs.list(error="Declined")) == 3
    assert await site.preview("error:Declined") == 2
    assert (await site.runtime.runs.delete_many(error="Declined", dry_run=True)).matched == 2
    assert await site.preview("error:Declined state:succeeded") == 1
    assert await site.search(f"error:{group.id}") == {dead}
    assert await site.preview(f"error:{group.id}") == 1
    await site.runtime.runs.delete(dead)
    assert await site.search("error:Declined state:succeeded") == {recovered}


@pytest.mark.slow
async def test_all_matching_is_the_listed_set_or_is_refused(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs.web._search.MAX_PAGE_SIZE", 20)
    await site.add(target={"list": "vip"}, customer_id=7, email="ADA@x.org", tenant="globex")
    data = {"target": {"aud": {"list": "vip"}}, "customer_id": 8, "email": "ada@x.org"}
    await site.runtime.dispatch_many([charge.options(delay=3600, tenant="acme").envelope(data) for _ in range(55)])
    assert "is ambiguous" in await site.preview("list:vip")
    refusal = await site.preview("email:ada@x.org")
    assert "only in another case" in refusal
    assert "each spelling, starting with payload.data.email:ada@x.org" in refusal
    assert [await site.preview(f"payload.data.email:{name}@x.org") for name in ("ada", "ADA")] == [55, 1]
    assert await site.preview("list:vip tenant:acme") == 55
    assert await site.preview("customer_id:7") == 1
    assert await site.preview("customer_id:7 customer_id:8") == 0


@pytest.mark.slow
async def test_search_and_preview_do_not_confirm_a_secret(site: Site) -> None:
    await site.add(password=SECRET, copy=SECRET, failure=SECRET, delay=0)
    for query in (f"Declined: {SECRET}", f'"Declined: unknown tenant: {SECRET[:4]}"', f"copy: {SECRET.upper()}"):
        assert await site.search(query) == set(), query
    for query in (f"copy:{SECRET}", f"payload.data.copy:{SECRET}"):
        assert (await site.search(query), await site.preview(query)) == (set(), 0), query
    await site.add(copy=SECRET)
    assert "runs that are not listed" in await site.preview(f"copy:{SECRET}")


@pytest.mark.slow
async def test_uuid_opens_its_run_or_else_searches_payloads(site: Site) -> None:
    number = str(uuid4())
    run_id = await site.add(order=number)
    assert run_id in (await site.browser.get("/runs", params={"q": number})).text
    assert (await site.browser.get("/runs", params={"q": run_id})).headers["location"] == f"/runs/{run_id}"
    site.browser.headers["role"] = "viewer"
    for guess in (number, str(uuid4())):
        assert (await site.browser.get("/runs", params={"q": guess})).headers["location"] == f"/runs/{guess}"
    for query in ("order: 1", "Declined: x", "payload.data.order: 1"):
        assert (await site.browser.get("/runs", params={"q": query})).status_code == 403


@pytest.mark.slow
async def test_pages_use_the_zone_of_the_browser_and_the_api_uses_utc(site: Site) -> None:
    run_id = await site.add()
    site.browser.cookies["actorjobs_zone"] = "Asia%2FTokyo"
    shown = "Thu 7 Jan 2100, 00:00:00.000 JST"
    selection = {"q": "until:2100-01-07", "action": "cancel", "scope": "all"}
    for path in ("/runs", "/runs/bulk"):
        assert shown in (await site.browser.get(path, params=selection)).text
    page = await site.browser.post(f"/runs/{run_id}/reschedule", data={"at": "2100-01-07"}, follow_redirects=True)
    assert shown in page.text
    assert (await site.runtime.runs.get(run_id)).available_at == datetime(2100, 1, 6, 15, tzinfo=UTC)
    await site.browser.post(f"/api/v1/runs/{run_id}/reschedule", json={"at": "2100-01-07"})
    assert (await site.runtime.runs.get(run_id)).available_at == datetime(2100, 1, 7, tzinfo=UTC)
