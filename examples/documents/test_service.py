"""Tests for the document service. `ACTORJOBS_STORE_URL` must name a test database."""

import os
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime

import httpx
import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from actorjobs.testing.harness import JobHarness
from documents.service import Base, app, get_session, get_vendor, runtime

ACME = {"x-tenant": "acme"}


class Vendor:
    """A vendor that answers with these responses first, and then detects English."""

    def __init__(self) -> None:
        self.responses: list[httpx.Response] = []
        self.calls = 0

    def answer(self, _request: httpx.Request) -> httpx.Response:
        self.calls += 1
        return self.responses.pop(0) if self.responses else httpx.Response(200, json="en")


@pytest.fixture(autouse=True)
async def vendor(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Vendor]:
    vendor = Vendor()
    async with httpx.AsyncClient(transport=httpx.MockTransport(vendor.answer), base_url="http://vendor") as client:
        monkeypatch.setitem(app.dependency_overrides, get_vendor, lambda: client)
        yield vendor


@pytest.fixture
async def jobs(job_harness: Callable[..., JobHarness]) -> AsyncIterator[JobHarness]:
    async with (
        job_harness(
            runtime, store=os.environ["ACTORJOBS_STORE_URL"], start=datetime(2030, 1, 1, tzinfo=UTC)
        ) as harness,
        app.router.lifespan_context(app),
    ):
        yield harness
        async with runtime.store.engine.begin() as connection:
            await connection.run_sync(Base.metadata.drop_all)


@pytest.fixture
async def client(jobs: JobHarness) -> AsyncIterator[httpx.AsyncClient]:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://test") as client:
        yield client


async def upload(client: httpx.AsyncClient, text: str = "green tea") -> str:
    response = await client.post("/documents", json={"text": text}, headers=ACME)
    return f"/documents/{response.json()['id']}"


async def get_status(client: httpx.AsyncClient, path: str) -> tuple[str, str]:
    document = (await client.get(path, headers=ACME)).json()
    return document["stage"], document["state"]


async def test_large_document_is_indexed_for_its_tenant(client: httpx.AsyncClient, jobs: JobHarness) -> None:
    path = await upload(client, "tea " * 200_000)
    await jobs.drain()
    document = (await client.get(path, headers=ACME)).json()
    assert (document["language"], document["words"], document["log"]) == ("en", 200_000, ["Indexed 200000 words"])
    assert (await client.get(path, headers={"x-tenant": "globex"})).status_code == 404


async def test_one_429_holds_back_other_documents(client: httpx.AsyncClient, jobs: JobHarness, vendor: Vendor) -> None:
    vendor.responses.append(httpx.Response(429, headers={"retry-after": "30"}))
    first = await upload(client)
    await jobs.advance(1)
    second = await upload(client)
    await jobs.advance(20)
    assert vendor.calls == 1

    await jobs.advance(20)
    assert await get_status(client, first) == await get_status(client, second) == ("documents:index", "succeeded")


async def test_status_names_the_failed_stage(client: httpx.AsyncClient, jobs: JobHarness, vendor: Vendor) -> None:
    vendor.responses.append(httpx.Response(422))
    path = await upload(client, "")
    await jobs.drain()
    assert await get_status(client, path) == ("documents:detect", "dead_lettered")


async def test_canceled_document_is_not_sent_again(client: httpx.AsyncClient, jobs: JobHarness, vendor: Vendor) -> None:
    vendor.responses.append(httpx.Response(429, headers={"retry-after": "30"}))
    path = await upload(client)
    await jobs.advance(1)
    await client.post(f"{path}/cancel", headers=ACME)
    await jobs.advance(60)
    assert vendor.calls == 1
    assert await get_status(client, path) == ("documents:detect", "canceled")


async def test_each_tenant_gets_a_nightly_report(client: httpx.AsyncClient, jobs: JobHarness) -> None:
    for tenant, text in (("acme", "green tea"), ("acme", "teapot"), ("globex", "kettle")):
        await client.post("/documents", json={"text": text}, headers={"x-tenant": tenant})
        await client.put("/report?hour=3", headers={"x-tenant": tenant})
    await jobs.advance(hours=4)
    reports = await runtime.runs.list(job="documents:report")
    assert sorted((run.tenant, run.result) for run in reports) == [("acme", 3), ("globex", 1)]


async def test_failed_commit_leaves_no_run_or_schedule(
    client: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    class FailingSession(AsyncSession):
        async def commit(self) -> None:
            raise ConnectionError

    async def get_failing_session() -> AsyncIterator[AsyncSession]:
        async with FailingSession(runtime.store.engine) as session:
            yield session

    monkeypatch.setitem(app.dependency_overrides, get_session, get_failing_session)
    with pytest.raises(ConnectionError):
        await client.post("/documents", json={"text": "tea"}, headers=ACME)
    with pytest.raises(ConnectionError):
        await client.put("/report?hour=3", headers=ACME)
    assert not await runtime.runs.list()
    assert not await runtime.schedules.list()
