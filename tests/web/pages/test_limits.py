"""The Limits page, and `GET` and `PUT /limits`."""

from __future__ import annotations

import html
from collections.abc import AsyncGenerator

import httpx
import pytest

import actorjobs as aj
from actorjobs._jobs.options.limits import Rule
from actorjobs._runtime.internals import get_store
from actorjobs.web import Dashboard, User
from tests.web.conftest import make_browser


@aj.job("crm:sync", queue="mail", limits=aj.Concurrency(1, by="customer", key="crm"))
async def sync(customer: int) -> None: ...


@pytest.fixture
async def runtime(url: str, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    async with aj.Runtime(store=url, jobs=[sync], clock=clock).client() as runtime:
        await sync.options(tenant="acme").dispatch(1)
        yield runtime


def open_dashboard(runtime: aj.Runtime) -> httpx.AsyncClient:
    return make_browser(Dashboard(runtime, authorize=lambda request: User(name="ann", role="operator")))


@pytest.fixture
def client(runtime: aj.Runtime) -> httpx.AsyncClient:
    return open_dashboard(runtime)


async def submit(client: httpx.AsyncClient, path: str, status: int = 200, **form: str) -> str:
    response = await client.post(path, data=form, follow_redirects=True)
    assert response.status_code == status, response.text
    return html.unescape(response.text)


async def read_overrides(runtime: aj.Runtime) -> dict[str, Rule]:
    return await get_store(runtime).limits.overrides()


async def test_blank_fields_change_nothing(runtime: aj.Runtime, client: httpx.AsyncClient) -> None:
    await submit(client, "/limits/set", key="tenant=acme", concurrency="2")
    await submit(client, "/limits/set", key="tenant=acme", concurrency="", reason="first")
    await client.put("/api/v1/limits", json={"key": "tenant=acme", "reason": "ticket 4711"})
    await submit(client, "/limits/set", key="tenant=acme", rate="5", reason="")
    page = await submit(client, "/limits/set", key="tenant=acme")
    assert ("Nothing was changed" in page, "ticket 4711" in page) == (True, True)
    assert "has no override" in await submit(client, "/limits/set", 422, key="tenant=globex", reason="why")
    assert await read_overrides(runtime) == {"tenant=acme": Rule(concurrency=2, rate=(5, 1))}
    await client.put("/api/v1/limits", json={"key": "tenant=acme"})
    assert await read_overrides(runtime) == {}


async def test_python_api_clears_an_outdated_reason(runtime: aj.Runtime) -> None:
    await runtime.limits.set("tenant=acme", concurrency=1, reason="incident")
    assert (await runtime.limits.set("tenant=acme", concurrency=50)).reason is None


async def test_pause_from_a_handler_and_cap_end_separately(runtime: aj.Runtime, client: httpx.AsyncClient) -> None:
    await get_store(runtime).limits.pause([("crm=1", 7200)])
    await submit(client, "/limits/set", key="crm=1", concurrency="3")
    page = await submit(client, "/limits/uncap", key="crm=1")
    assert ("Resume crm=1" in page, "Remove cap of crm=1" in page) == (True, False)
    await submit(client, "/limits/set", key="crm=1", concurrency="3", reason="agreed")
    page = await submit(client, "/limits/resume", key="crm=1")
    assert ("Resume crm=1" in page, "Remove cap of crm=1" in page, "agreed" in page) == (False, True, True)


@pytest.mark.slow_variants
@pytest.mark.parametrize(("key", "meant"), [("job=crm:snyc", "crm:sync"), ("queue=mial", "mail"), ("cmr=1", "crm")])
async def test_unknown_name_is_refused(runtime: aj.Runtime, client: httpx.AsyncClient, key: str, meant: str) -> None:
    assert f"Did you mean '{meant}'?" in await submit(client, "/limits/set", 422, key=key, concurrency="0")
    response = await client.put("/api/v1/limits", json={"key": key, "concurrency": 0})
    assert (response.status_code, meant in response.json()["detail"]) == (422, True)
    assert await read_overrides(runtime) == {}


async def test_job_and_queue_of_a_run_need_no_declaration(runs_url: str) -> None:
    async with aj.Runtime(store=runs_url, jobs=[sync]).client():
        await sync.dispatch(1)
    async with aj.Runtime(store=runs_url).client() as bare:
        for key in ("job=crm:sync", "queue=mail"):
            await submit(open_dashboard(bare), "/limits/set", key=key, concurrency="1")
        assert set(await read_overrides(bare)) == {"job=crm:sync", "queue=mail"}


async def test_spaces_are_trimmed_unless_runs_have_them(runtime: aj.Runtime, client: httpx.AsyncClient) -> None:
    await sync.options(tenant="padded ").dispatch(2)
    for key in (" tenant = acme ", "tenant=padded ", "job=crm:sync\t"):
        assert "has no runs" not in await submit(client, "/limits/set", key=key, concurrency="0")
    assert set(await read_overrides(runtime)) == {"tenant=acme", "tenant=padded ", "job=crm:sync"}


async def test_tenant_or_value_without_runs_gets_a_note(runtime: aj.Runtime, client: httpx.AsyncClient) -> None:
    assert "Tenant 'Acme' has no runs" in await submit(client, "/tenants/pause", tenant="Acme")
    assert "value of crm has no runs" in await submit(client, "/limits/set", key="crm=2", concurrency="0")
    assert "has no runs" not in await submit(client, "/limits/set", key="crm=1", concurrency="0")
    response = await client.put("/api/v1/limits", json={"key": "tenant=globex", "concurrency": 1})
    assert "has no runs" in response.json()["notes"][0]
    assert set(await read_overrides(runtime)) == {"tenant=Acme", "tenant=globex", "crm=1", "crm=2"}


@pytest.mark.parametrize("key", ["job=not:deployed", "tenant=acme "])
async def test_useless_override_can_be_removed(runtime: aj.Runtime, client: httpx.AsyncClient, key: str) -> None:
    for stored in (key, "tenant=acme"):
        await runtime.limits.set(stored, concurrency=1)
    await runtime.limits.pause(key)
    await submit(client, "/limits/resume", key=key)
    await submit(client, "/limits/uncap", key=key)
    assert set(await read_overrides(runtime)) == {"tenant=acme"}


async def test_pages_start_with_pauses_and_overrides(
    runtime: aj.Runtime, client: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs.web._pages.limits.PAGE_SIZE", 2)
    await runtime.limits.set("tenant=globex", concurrency=1)
    await runtime.limits.pause("tenant=initech")
    first, last = [(await client.get("/limits", params={"offset": offset})).text for offset in (0, 2)]
    assert all("1 of 4 limits reached" in page for page in (first, last))
    assert ("tenant=globex" in first, "crm=1" in first, 'href="/limits?offset=2"' in first) == (True, False, True)
    assert ("crm=1" in last, "Next page" in last) == (True, False)

    response = await client.get("/api/v1/limits?limit=2")
    assert [limit["key"] for limit in response.json()] == ["tenant=initech", "tenant=globex"]
    response = await client.get(response.links["next"]["url"])
    assert ([limit["key"] for limit in response.json()], response.links) == (["crm", "crm=1"], {})
