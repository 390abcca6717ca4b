"""Tests for the document service. `ACTORJOBS_STORE_URL` must name a test database."""

import os
from collections.abc import AsyncIterator, Callable
from datetime import UTC, datetime

import httpx
import pytest
from sqlalchemy.ext.asyncio import AsyncSession

from actorjobs.testing.harness import JobHarness
from documents.service import Base, app, get_session, runtime

ACME = {"x-tenant": "acme"}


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


async def test_large_document_is_indexed_for_its_tenant(client: httpx.AsyncClient, jobs: JobHarness) -> None:
    response = await client.post("/documents", json={"text": "tea " * 200_000}, headers=ACME)
    path = f"/documents/{response.json()['id']}"
    await jobs.drain()
    assert (await client.get(path, headers=ACME)).json() == {"words": 200_000, "log": ["Indexed 200000 words"]}
    assert (await client.get(path, headers={"x-tenant": "globex"})).status_code == 404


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
