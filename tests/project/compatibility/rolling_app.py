"""The application of the rolling upgrade. As a script, it dispatches a batch and creates a schedule."""

import asyncio

from sqlalchemy import text

import actorjobs as aj
from actorjobs._store.schema.tables import HEAD


@aj.job("record")
async def record(name: str) -> None:
    """Record a call outside the run's transaction, so that a repeated call leaves a second row."""
    async with runtime.store.engine.begin() as connection:
        await connection.execute(
            text("INSERT INTO calls (name, release) VALUES (:name, :release)"), {"name": name, "release": HEAD}
        )


@aj.job("workflow")
async def workflow(ctx: aj.DurableContext, name: str) -> None:
    await ctx.step("before", record, f"{name} before")
    await ctx.wait_for("resume", str)
    await ctx.step("after", record, f"{name} after")


runtime = aj.Runtime(jobs=[record, workflow])


async def main() -> None:
    async with runtime.client():
        async with runtime.batch("import", then=record.envelope("callback")) as batch:
            await batch.dispatch(record, "member")
        await runtime.schedules.put(aj.Schedule("yearly", job=record.envelope("tick"), cron="0 0 1 1 *"))


if __name__ == "__main__":
    asyncio.run(main())
