"""Similar progress reports are coalesced, and the last report is stored before the settlement."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from types import SimpleNamespace
from typing import Any

import orjson
import pytest
from sqlalchemy import text

import actorjobs as aj
from actorjobs._store.execution.attempts import Attempts, ProgressUpdate
from actorjobs._worker import progress
from actorjobs._worker.progress import COALESCE_SECONDS, UNCOALESCED_REPORTS
from tests.conftest import MakeRuntime

ROWS = 50


class Writes(list[str]):
    """The message of each progress report that was sent to the store."""

    after: Callable[[], None] | None = None


@pytest.fixture
def writes(monkeypatch: pytest.MonkeyPatch) -> Writes:
    seen = Writes()
    save = Attempts.save_progress_updates

    async def record(self: Attempts, updates: Sequence[ProgressUpdate]) -> Any:
        seen.extend(orjson.loads(report)["message"] for _, _, report in updates)
        if seen.after is not None:
            seen.after()
        return await save(self, updates)

    monkeypatch.setattr(Attempts, "save_progress_updates", record)
    return seen


class SteppedClock(aj.VirtualClock):
    """A clock whose monotonic time a handler can move."""

    offset = 0.0

    def monotonic(self) -> float:
        return super().monotonic() + self.offset


async def report_rows(ctx: aj.JobContext) -> None:
    for row in range(1, ROWS + 1):
        await ctx.progress(0.5, f"Row {row}")


async def perform(runtime_for: Callable[..., aj.Runtime], handler: Callable[..., Any], **options: Any) -> aj.Run:
    job = aj.job("progress:import", retries=0)(handler)
    async with runtime_for(job, **{"clock": aj.VirtualClock(), **options}) as runtime:
        return await runtime.runs.wait((await job.dispatch()).id)


async def test_only_first_reports_new_phases_and_the_last_report_are_stored(
    make_runtime: MakeRuntime, writes: Writes
) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        await report_rows(ctx)
        await ctx.progress(0.509, "Row 51")
        await ctx.progress(0.51, "Row 52")
        await ctx.progress(0.51, "Indexing 1")
        await ctx.progress(0.51, "Indexing 2")
        await ctx.progress(0.51, "Indexing 3")

    run = await perform(make_runtime, handler)
    assert writes == [*(f"Row {row}" for row in range(1, 21)), "Row 52", "Indexing 1", "Indexing 3"]
    assert run.progress == {"fraction": 0.51, "message": "Indexing 3"}


async def test_new_phase_discards_the_report_that_was_held_back(make_runtime: MakeRuntime) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        await report_rows(ctx)
        await ctx.progress(1)

    assert (await perform(make_runtime, handler)).progress == {"fraction": 1, "message": None}


async def test_interval_starts_when_a_write_ends(make_runtime: MakeRuntime, writes: Writes) -> None:
    clock = SteppedClock()

    def wait(seconds: float = COALESCE_SECONDS) -> None:
        clock.offset += seconds

    async def handler(ctx: aj.JobContext) -> None:
        writes.after = wait
        await report_rows(ctx)
        for row in range(51, 55):
            wait(0.3)
            await ctx.progress(0.5, f"Row {row}")

    await perform(make_runtime, handler, clock=clock)
    assert writes[UNCOALESCED_REPORTS:] == ["Row 52", "Row 54"]


async def test_concurrent_reports_share_a_write(make_runtime: MakeRuntime, writes: Writes) -> None:
    clock = SteppedClock()

    async def handler(ctx: aj.JobContext) -> None:
        await report_rows(ctx)
        clock.offset += COALESCE_SECONDS
        await asyncio.gather(*(ctx.progress(0.5, f"Row {row}") for row in range(51, 55)))

    await perform(make_runtime, handler, clock=clock)
    assert writes[UNCOALESCED_REPORTS:] == ["Row 51", "Row 54"]


async def fail(ctx: aj.JobContext) -> None:
    await report_rows(ctx)
    raise LookupError


async def stream(ctx: aj.JobContext) -> None:
    await ctx.write_stream("first")
    await report_rows(ctx)


async def step(ctx: aj.DurableContext) -> None:
    await ctx.step("import", lambda: report_rows(ctx))


def thread(ctx: aj.JobContext) -> None:
    for row in range(1, ROWS + 1):
        ctx.progress_sync(0.5, f"Row {row}")


@pytest.mark.slow_variants
@pytest.mark.parametrize("handler", [fail, stream, step, thread])
async def test_last_report_is_stored_in_every_kind_of_handler(
    make_runtime: MakeRuntime, handler: Callable[..., Awaitable[None]]
) -> None:
    run = await perform(make_runtime, handler)
    assert run.state == ("dead_lettered" if handler is fail else "succeeded")
    assert run.progress == {"fraction": 0.5, "message": f"Row {ROWS}"}


async def test_outage_during_the_last_report_does_not_fail_the_run(make_runtime: MakeRuntime, writes: Writes) -> None:
    def refuse() -> None:
        raise aj.StoreUnavailable("The database is down.")

    async def handler(ctx: aj.JobContext) -> None:
        await report_rows(ctx)
        writes.after = refuse

    run = await perform(make_runtime, handler)
    assert (run.state, run.attempt, writes[-1]) == ("succeeded", 1, f"Row {ROWS}")


async def test_handler_that_only_reports_progress_can_be_canceled(make_runtime: MakeRuntime) -> None:
    is_coalescing = asyncio.Event()
    has_yielded: list[bool] = []

    @aj.job("progress:endless")
    async def endless(ctx: aj.JobContext) -> None:
        await report_rows(ctx)
        asyncio.get_running_loop().call_soon(is_coalescing.set)
        await ctx.progress(0.5, f"Row {ROWS}")
        has_yielded.append(is_coalescing.is_set())
        while has_yielded[0]:
            await ctx.progress(0.5, f"Row {ROWS}")

    async with make_runtime(endless, clock=aj.VirtualClock()) as runtime:
        handle = await endless.dispatch()
        await is_coalescing.wait()
        await handle.cancel()
        run = await runtime.runs.wait(handle.id)
    assert has_yielded == [True]
    assert (run.state, run.progress) == ("canceled", {"fraction": 0.5, "message": f"Row {ROWS}"})


@pytest.mark.parametrize("commits", [True, False], ids=["commit", "rollback"])
async def test_complete_in_stores_the_held_back_report_without_a_conflict(
    make_runtime: MakeRuntime, every_url: str, writes: Writes, commits: bool
) -> None:
    level = "SERIALIZABLE" if every_url.startswith("sqlite") else "REPEATABLE READ"

    @aj.job("progress:import", retries=0)
    async def import_rows(ctx: aj.JobContext) -> None:
        await report_rows(ctx)
        async with runtime.store.engine.execution_options(isolation_level=level).connect() as tx:
            await tx.execute(text("SELECT count(*) FROM actorjobs_runs"))
            await ctx.complete_in(tx)
            await (tx.commit() if commits else tx.rollback())

    async with make_runtime(import_rows, store=every_url, clock=aj.VirtualClock()) as runtime:
        run = await runtime.runs.wait((await import_rows.dispatch()).id)
    assert run.state == ("succeeded" if commits else "dead_lettered")
    assert writes[UNCOALESCED_REPORTS:] == ([] if commits else [f"Row {ROWS}"])
    assert run.progress == {"fraction": 0.5, "message": f"Row {ROWS}"}


async def test_report_after_a_slow_row_lets_other_tasks_catch_up(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SteppedClock()
    pauses: list[float] = []

    async def record(seconds: float) -> None:
        pauses.append(seconds)

    async def handler(ctx: aj.JobContext) -> None:
        await report_rows(ctx)
        monkeypatch.setattr(progress, "asyncio", SimpleNamespace(sleep=record))
        for seconds in (0.001, 0.02, 0.001):
            clock.offset += seconds
            await ctx.progress(0.5, "Row 51")

    await perform(make_runtime, handler, clock=clock)
    assert pauses == [0, progress.PAUSE_SECONDS, 0]
