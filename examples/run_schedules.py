"""Run a job every second, then simulate a month of daily runs across a DST change.

Usage: python examples/run_schedules.py
"""

import asyncio
from datetime import UTC, datetime

from pydantic import BaseModel

import actorjobs as aj


class Report(BaseModel):
    kind: str


@aj.job("reports:build")
async def build_report(report: Report, ctx: aj.JobContext) -> None:
    print(f"{report.kind} for {ctx.meta['tick']}")


every_second = aj.Schedule("reports:live", job=build_report, payload=Report(kind="live"), every=1)
daily = aj.Schedule(
    "reports:daily", job=build_report, payload=Report(kind="daily"), cron="30 2 * * *", tz="Europe/Berlin"
)


async def main() -> None:
    async with aj.Runtime(jobs=[build_report], schedules=[every_second]) as runtime:
        await asyncio.sleep(2.5)
        await runtime.schedules.pause("reports:live", reason="demo finished")
        [live] = await runtime.schedules.list()
        print("paused:", live.reason)

    clock = aj.VirtualClock(datetime(2027, 3, 1, tzinfo=UTC))
    async with aj.Runtime(
        store="sqlite:///:memory:", broker="embedded", jobs=[build_report], schedules=[daily], clock=clock
    ):
        await clock.advance(days=30)


asyncio.run(main())
