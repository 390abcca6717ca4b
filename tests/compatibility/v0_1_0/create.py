"""The script that created `store.sql` with release 0.1.0.

    python -m tests.compatibility.v0_1_0.create

Each run has a `case` in its metadata, by which the test finds it.
"""

import asyncio
import sqlite3
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any

import actorjobs as aj
from tests.compatibility.v0_1_0 import jobs
from tests.compatibility.v0_1_0.jobs import DELAY_SECONDS, append, echo, flaky, insert, ledger, order, reindex, stream


def case(name: str, job: Any, **options: Any) -> Any:
    return job.options(meta={"case": name}, **options)


async def dispatch_states(runtime: aj.Runtime) -> None:
    with aj.tenant("acme"):
        await case("succeeded", echo, idempotency_key="once").dispatch("succeeded")
    await case("scheduled", echo, delay=DELAY_SECONDS).dispatch("scheduled")
    await case("queued", echo, queue="paused").dispatch("queued")
    await case("expired", echo, queue="paused", expires_in=1).dispatch("expired")
    await case("retrying", flaky).dispatch("retrying")
    await case("dead_lettered", flaky, retry=aj.Retry(attempts=1)).dispatch("dead_lettered")
    await case("running", stream).dispatch()
    canceled = await case("canceled", echo, queue="paused").dispatch("canceled")
    await runtime.runs.cancel(canceled.id)


async def dispatch_features(runtime: aj.Runtime) -> None:
    await case("durable, waiting", order).dispatch("waiting")
    sleeping = await case("durable, sleeping", order).dispatch("sleeping")
    await runtime.runs.send(sleeping.id, "approval", "ada")
    links = [case(f"link {suffix}", append).step(suffix=suffix) for suffix in "bc"]
    await aj.chain(case("link a", echo).step("a"), *links).dispatch()
    async with runtime.batch("import", then=case("callback", jobs.summarize)) as batch:
        await batch.dispatch(case("member 1", echo), "member 1")
        await batch.dispatch(case("member 2", echo, queue="paused"), "member 2")
    for number in (1, 2, 3):
        await case(f"ordered {number}", ledger).dispatch("cash", number)
        await case(f"chunked {number}", insert).dispatch(jobs.Row(number=number))
    await case("unique", reindex).dispatch(7)
    await runtime.schedules.put(aj.Schedule("report", job=case("tick", echo).envelope("tick"), cron="15 0 * * *"))


def dump(path: Path) -> str:
    with closing(sqlite3.connect(path)) as live, closing(sqlite3.connect(":memory:")) as copy:
        live.backup(copy)
        # Replace the details of this machine.
        [(worker,)] = copy.execute("SELECT id FROM actorjobs_workers")
        copy.execute("UPDATE actorjobs_workers SET host = 'old-host', boot_id = 'old-boot', lock_path = NULL")
        text = "".join(f"{statement}\n" for statement in copy.iterdump())
    return text.replace(worker, "old-worker").replace(str(Path(__file__).parents[3]), "/app")


async def create(path: Path) -> str:
    clock = aj.VirtualClock(jobs.CREATED_AT)
    async with jobs.make_runtime(f"sqlite:///{path}", clock) as runtime:
        await runtime.queues.pause("paused")
        await dispatch_states(runtime)
        await dispatch_features(runtime)
        await clock.advance(minutes=2)
        text = dump(path)
        await clock.advance(DELAY_SECONDS)  # Let the running handler end, so that the runtime can close.
    return text


if __name__ == "__main__":
    if aj.__version__ != "0.1.0":
        sys.exit(f"Expected actorjobs 0.1.0, got {aj.__version__}. Create a new directory for this release instead.")
    with tempfile.TemporaryDirectory() as directory:
        text = asyncio.run(create(Path(directory) / "store.db"))
    Path(__file__).with_name("store.sql").write_text(text, encoding="utf-8")
