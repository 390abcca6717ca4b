"""Traced dispatches and attempts yield to other tasks between their stages."""

from __future__ import annotations

import asyncio
from pathlib import Path

import actorjobs as aj
from tests.telemetry.conftest import Traces


@aj.job("staged:noop")
async def noop() -> None: ...


async def test_dispatch_that_has_begun_is_stored_although_the_runtime_closes(traces: Traces, tmp_path: Path) -> None:
    runtime = traces.runtime(f"sqlite:///{tmp_path}/runs.db", noop)
    async with runtime.client():
        dispatching = asyncio.create_task(noop.dispatch())
        await asyncio.sleep(0)
    handle = await dispatching
    async with runtime.client():
        assert [run.id for run in await runtime.runs.list()] == [handle.id]


async def test_bulk_dispatch_does_not_overtake_an_earlier_one(traces: Traces, tmp_path: Path) -> None:
    @aj.job("staged:latest", unique=aj.Unique(by=["account"], on_conflict="replace"))
    async def latest(account: int, version: str) -> None: ...

    async with traces.runtime(f"sqlite:///{tmp_path}/runs.db", latest).client() as client:
        await asyncio.gather(latest.dispatch(1, "old"), client.dispatch_many([latest.envelope(1, "new")]))
        assert [run.payload["version"] for run in await client.runs.list()] == ["new"]
