"""A traced dispatch yields to other tasks before it starts its span."""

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
