"""The warning about a job that was left out of `Runtime(jobs=...)`."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from pydantic import BaseModel
from sqlalchemy import NullPool, create_engine

import actorjobs as aj
from tests.support.waiting import TIMEOUT_SECONDS


class Report(BaseModel):
    pass


@aj.job("reports:generate", queue="reports")
async def forgotten(report: Report) -> None: ...


@aj.job("reports:request")
async def request() -> None:
    await forgotten.dispatch(Report())


async def dispatch(way: str, runtime: aj.Runtime) -> None:
    def dispatch_in_transaction() -> None:
        with create_engine(runtime.settings.store_url, poolclass=NullPool).begin() as connection:
            forgotten.dispatch_sync(Report(), tx=connection)

    match way:
        case "single":
            await forgotten.dispatch(Report())
        case "bulk":
            await runtime.dispatch_many(forgotten.envelopes([Report(), Report()]))
        case "sync":
            await asyncio.to_thread(forgotten.dispatch_sync, Report())
        case "transaction":
            await asyncio.to_thread(dispatch_in_transaction)
        case "chain":
            await aj.chain(request.step(), forgotten.step(Report())).dispatch()
        case "batch":
            async with runtime.batch("reports") as batch:
                await batch.dispatch(forgotten, Report())
        case "handler":
            await (await request.dispatch()).result(timeout=TIMEOUT_SECONDS)


@pytest.mark.slow_variants
@pytest.mark.parametrize("way", ["single", "bulk", "sync", "transaction", "chain", "batch", "handler"])
async def test_dispatch_warns_once(sqlite_url: str, caplog: pytest.LogCaptureFixture, way: str) -> None:
    runtime = aj.Runtime(jobs=[request], store=sqlite_url)
    async with runtime if way == "handler" else runtime.client():
        await dispatch(way, runtime)
        await dispatch(way, runtime)
        assert len(await runtime.runs.list(job="reports:generate")) >= 2
    [warning] = [message for message in caplog.messages if "not registered" in message]
    assert warning.startswith("Job reports:generate is not registered")
    assert f"its module {__name__} to Runtime(jobs=[...])" in warning


@pytest.mark.parametrize(
    ("job", "options"),
    [
        (aj.JobRef("reports:generate", Report, None, queue="reports"), {"jobs": [request]}),
        (forgotten, {}),
        (forgotten, {"jobs": [request], "queues": {"reports": 1}}),
    ],
    ids=["reference", "no jobs", "declared queue"],
)
async def test_dispatch_for_another_service_is_quiet(
    sqlite_url: str, caplog: pytest.LogCaptureFixture, job: Any, options: dict[str, Any]
) -> None:
    async with aj.Runtime(store=sqlite_url, **options).client():
        await job.dispatch(Report())
    assert "not registered" not in caplog.text
