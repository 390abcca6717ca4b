"""The `progress` workload in actorjobs."""

from __future__ import annotations

import actorjobs as aj
from benchmarks.everyday import application
from benchmarks.everyday.application import SETTINGS


@aj.job("import", timeout=600)
async def import_rows(ctx: aj.JobContext, number: int) -> None:
    application.record_start(number)
    for row in range(1, SETTINGS.reports + 1):
        await ctx.progress(row / (SETTINGS.reports + 1), f"Row {row}")


runtime = aj.Runtime(store=SETTINGS.store, jobs=[import_rows])


async def single() -> None:
    async def request(number: int | None) -> None:
        assert number is not None
        await import_rows.dispatch(number)

    async with runtime.client():
        await application.serve_async(request)


async def count_results() -> None:
    """Reply with the number of runs whose last report is stored."""
    async with runtime.client():
        reports = [entry["run"].progress async for entry in runtime.runs.export()]
    application.reply(sum(report["message"] == f"Row {SETTINGS.reports}" for report in reports if report))
