"""Deleting runs must not make a batch look smaller or complete."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from sqlalchemy import Connection
from sqlalchemy.util import await_only

import actorjobs as aj
from actorjobs._store.dependencies import batches
from tests.conftest import MakeRuntime

calls: list[str] = []


@aj.job("test:row")
async def row() -> None: ...


@aj.job("test:report")
async def report(ctx: aj.JobContext, callback: str) -> None:
    assert ctx.batch is not None
    progress = await ctx.batch.progress()
    calls.append(f"{callback}: {progress.done} of {progress.total}")


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("deleted", "expected"),
    [("waiting", "catch: 0 of 10"), ("succeeded", "then: 10 of 10"), ("canceled", "catch: 0 of 10")],
)
async def test_a_batch_keeps_counting_the_purged_runs_of_a_tenant(
    make_runtime: MakeRuntime, every_url: str, clock: aj.VirtualClock, deleted: str, expected: str
) -> None:
    calls.clear()
    async with make_runtime(row, report, store=every_url, clock=clock) as runtime:
        async with runtime.batch("import", then=report.envelope("then"), catch=report.envelope("catch")) as batch:
            await batch.dispatch(row.options(delay=60))
            for _ in range(9):
                await batch.dispatch(row.options(tenant="acme", delay=1 if deleted == "succeeded" else 30))
        await clock.advance(10)
        if deleted == "canceled":
            await runtime.runs.cancel_many(tenant="acme")
            await runtime.store.batches.delete_for_tenant("acme")
        await runtime.runs.delete_many(tenant="acme", state=["scheduled", "succeeded", "canceled"])
        await clock.advance(20)
        await clock.advance(60)
        progress = await batch.progress()
    assert calls == [expected]
    failed = 0 if deleted == "succeeded" else 9
    assert (progress.done, progress.failed, progress.total) == (10 - failed, failed, 10)
    assert progress.state == ("failed" if failed else "succeeded")


async def test_progress_is_exact_during_a_concurrent_purge(
    make_runtime: MakeRuntime, postgres_url: str, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    count_members = batches._count_members

    def purge_then_count(connection: Connection, ids: Sequence[str]) -> object:
        await_only(runtime.store.batches.delete_for_tenant("acme"))
        return count_members(connection, ids)

    async with make_runtime(row, store=postgres_url, clock=clock) as runtime:
        async with runtime.batch("import") as batch:
            await batch.dispatch(row.options(delay=60))
            await batch.dispatch(row.options(tenant="acme", delay=60))
        monkeypatch.setattr(batches, "_count_members", purge_then_count)
        progress = await batch.progress()
    assert (progress.failed, progress.total) == (1, 2)
