"""An application that runs unchanged on this release and on the next.

As a script, it dispatches rounds of work until it receives SIGTERM.
"""

import asyncio
import signal
from itertools import count
from typing import Any

from sqlalchemy import text

import actorjobs as aj
from actorjobs._store.schema.tables import HEAD

CALLS_PER_ROUND = ("plain", "keyed", "retried", "member", "callback", "link 1", "link 2", "before", "child", "after")
ENTRIES_PER_ROUND = 3


@aj.job("record")
async def record(name: str) -> None:
    """Record a call outside the run's transaction, so that a repeated call leaves a second row."""
    async with runtime.store.engine.begin() as connection:
        values = {"name": name, "version": HEAD}
        await connection.execute(text("INSERT INTO calls (name, version) VALUES (:name, :version)"), values)


@aj.job("flaky", retry_delay=0.05)
async def flaky(ctx: aj.JobContext, name: str) -> None:
    if not ctx.failures:
        raise aj.RetryLater(0.05)
    await record(name)


@aj.job("ledger", queue="limited", limits=[aj.Ordered(by="account"), aj.Concurrency(1)])
async def ledger(account: str, entry: int) -> None:
    await record(f"ledger {account} {entry}")
    await record(f"ledger {account} {entry}")  # An overlapping run would separate the two rows.


@aj.job("workflow")
async def workflow(ctx: aj.DurableContext, name: str) -> None:
    await ctx.step("before", record, f"{name} before")
    await ctx.wait_for(await ctx.dispatch("child", record, f"{name} child"))
    await ctx.wait_for("resume", str)
    await ctx.step("after", record, f"{name} after")


runtime = aj.Runtime(jobs=[record, flaky, ledger, workflow], queues={"default": 2, "limited": 2})


async def dispatch_round(number: int) -> list[aj.RunHandle[Any]]:
    name = f"{HEAD} {number}"
    durable = await workflow.dispatch(name)
    runs = [durable, await record.dispatch(f"{name} plain"), await flaky.dispatch(f"{name} retried")]
    runs += [await record.options(idempotency_key=name).dispatch(f"{name} keyed") for _ in range(2)]
    runs += [await ledger.dispatch(HEAD, ENTRIES_PER_ROUND * number + n) for n in range(ENTRIES_PER_ROUND)]
    runs.append(await aj.chain(record.step(f"{name} link 1"), record.step(f"{name} link 2")).dispatch())
    async with runtime.batch("import", then=record.envelope(f"{name} callback")) as batch:
        await batch.dispatch(record, f"{name} member")
    await runtime.runs.send(durable.id, "resume", "now")
    return runs


async def main() -> None:
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    async with runtime.client():
        # Both releases dispatch these runs, which wait until the end of the upgrade.
        await workflow.options(idempotency_key="suspended", tags=["suspended"]).dispatch("suspended")
        await record.options(unique=aj.Unique(), delay=3600, tags=["unique"]).dispatch("unique")
        for number in count():
            is_last = stopped.is_set()
            runs = await dispatch_round(number)
            if is_last:  # This round is the backlog if the worker has already stopped.
                break
            for run in runs:
                while not (stopped.is_set() or (await run.run()).finished_at):
                    await asyncio.sleep(0.05)


if __name__ == "__main__":
    asyncio.run(main())
