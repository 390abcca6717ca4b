"""Create `store.sql` and `messages.json` in a new directory for the current version.

    python -m tests.project.compatibility.releases.create

Each run has a `case` in its metadata, by which the test finds it.
"""

import asyncio
import json
import sqlite3
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any

import actorjobs as aj
from actorjobs._brokers.job_message import JobMessage
from actorjobs._brokers.rabbitmq.confirms import build_message
from actorjobs._model import tracestate
from tests.project.compatibility.releases import jobs
from tests.project.compatibility.releases.jobs import (
    DELAY_SECONDS,
    append,
    echo,
    flaky,
    insert,
    ledger,
    order,
    reindex,
    stream,
)
from tests.support import ROOT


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
    for name, rule in jobs.UNIQUE_RULES.items():
        await case(name, reindex, unique=rule).dispatch(7)
    await runtime.schedules.put(aj.Schedule("report", job=case("tick", echo).envelope("tick"), cron="15 0 * * *"))


async def dispatch_features_of_0_2() -> None:
    await case("compensated", jobs.trip).dispatch()
    await case("unique with a default", jobs.render, delay=DELAY_SECONDS).dispatch(7)
    for number in (1, 2):
        await case(f"held {number}", jobs.transfer).dispatch("savings", number)
    upstream = await case("canceled dependency", echo, queue="paused").dispatch("canceled dependency")
    await case("canceled dependent", echo, after=upstream).dispatch("canceled dependent")
    await upstream.cancel()


async def dispatch_features_of_0_3(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    for name in ("details, succeeded", "details, sleeping"):
        meeting = await case(name, jobs.meet).dispatch(jobs.MEETING)
        await runtime.runs.send(meeting.id, "proposal", jobs.MEETING)

    first_link = case("canceled link a", echo, queue="paused").step("canceled link")
    chain = await aj.chain(first_link, case("canceled link b", append).step(suffix="b")).dispatch()
    await chain.cancel()

    weekend = case("weekend", echo).envelope("weekend")
    await runtime.schedules.put(aj.Schedule("weekend", job=weekend, cron="0 9 * * SAT-SUN"))

    await case("earlier price", jobs.price).dispatch(7, cents=1)
    await case("pausing", jobs.sync).dispatch(1)
    await case("overtaken", jobs.move).dispatch(7, stop=1)
    overtaking = await case("overtaking", jobs.move).dispatch(7, stop=2)
    await clock.settle()
    await case("latest price", jobs.price).dispatch(7, cents=2)
    await case("paused", jobs.sync).dispatch(2)
    await runtime.runs.delete(overtaking.id)


async def dispatch_features_of_0_4() -> None:
    await case("cleared, succeeded", jobs.update).dispatch(jobs.Change(phone=None))
    await case("cleared, scheduled", jobs.update, delay=DELAY_SECONDS).dispatch(jobs.Change(phone=None))


def dump(path: Path) -> str:
    with closing(sqlite3.connect(path)) as live, closing(sqlite3.connect(":memory:")) as copy:
        live.backup(copy)
        # Replace the details of this machine.
        [(worker,)] = copy.execute("SELECT id FROM actorjobs_workers")
        copy.execute("UPDATE actorjobs_workers SET host = 'old-host', boot_id = 'old-boot', lock_path = NULL")
        text = "".join(f"{statement}\n" for statement in copy.iterdump())
    return text.replace(worker, "old-worker").replace(str(ROOT), "/app")


async def create(path: Path) -> str:
    clock = aj.VirtualClock(jobs.CREATED_AT)
    url = f"sqlite:///{path}"
    async with jobs.make_encrypted_runtime(url, clock).client():
        await case("encrypted", jobs.meet).dispatch(jobs.MEETING)
    async with jobs.make_runtime(url, clock) as runtime:
        await runtime.queues.pause("paused")
        await dispatch_states(runtime)
        await dispatch_features(runtime)
        await dispatch_features_of_0_2()
        await dispatch_features_of_0_3(runtime, clock)
        await dispatch_features_of_0_4()
        await clock.advance(minutes=2)
        text = dump(path)
        await clock.advance(DELAY_SECONDS)  # Let the running handler end, so that the runtime can close.
    return text


def create_messages() -> dict[str, Any]:
    """Return messages that use every header and option, each with the envelope that it was built from."""
    export = jobs.Export.build(locale="fr")
    unique = aj.Unique(["number"], while_="queued")
    retry = aj.Retry(attempts=3, backoff=aj.Exponential())
    examples = {
        "defaults": jobs.Export,
        "delayed": export.options(delay=1.5, expires_in=60, priority=0, tenant="acme", unique=unique),
        "scheduled": export.options(run_at=jobs.CREATED_AT, idempotency_key="a", on_failed_key="new"),
        "with options": export.options(retry=retry, timeout=5, retention=600, tags=["new"], meta={"source": "form"}),
    }
    trace = {
        "traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        "tracestate": tracestate.with_member("vendor=value", tracestate.Member("link")),
        "baggage": "plan=free",
    }
    messages = {}
    for name, job in examples.items():
        envelope = job.envelope(jobs.Row(number=1)).model_copy(update=trace)
        message = JobMessage.from_envelope(envelope, now=jobs.CREATED_AT)
        properties = build_message(message, "shop").properties
        messages[name] = {
            "properties": {key: value for key, value in properties if value not in (None, "")},
            "body": message.body.decode(),
            "envelope": envelope.model_dump(mode="json", exclude={"script"}),
        }
    return messages


if __name__ == "__main__":
    target = Path(__file__).with_name("v" + aj.__version__.replace(".", "_"))
    if target.exists():
        sys.exit(f"{target} already exists. Never regenerate the files of a published release.")
    with tempfile.TemporaryDirectory() as directory:
        text = asyncio.run(create(Path(directory) / "store.db"))
    target.mkdir()
    (target / "store.sql").write_text(text, encoding="utf-8")
    (target / "messages.json").write_text(json.dumps(create_messages(), indent=1) + "\n", "utf-8")
