"""Order per key, alone and with other features."""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel, Field
from sqlalchemy import select

import actorjobs as aj
from actorjobs._codec.encryption import MISSING_KEY_DELAY
from actorjobs._jobs.limits.partition_key import PARKED, digest_value
from actorjobs._store.limits import claims, order_keys, ordering
from actorjobs._store.schema.tables import runs
from actorjobs.testing.harness import JobHarness
from tests.conftest import MakeRuntime
from tests.support.waiting import until

ORDERED = aj.Ordered(by="account")
HOUR = 3600
done: list[str] = []


async def handle(ctx: aj.JobContext, event: str, account: str | None = "7", trouble: str = "") -> None:
    if trouble and ctx.attempt == 1:
        raise {"retry": aj.RetryLater(HOUR), "snooze": aj.Snooze(HOUR), "fail": aj.Fail("No.")}[trouble]
    done.append(event)


def declare(*limits: Any) -> Any:
    return aj.job("test:apply", limits=limits, retries=2)(handle)


apply = declare(ORDERED)
elsewhere = aj.job("test:elsewhere", queue="other", limits=ORDERED)(handle)


@aj.job("test:unblock", queue="other")
async def unblock(head_id: str) -> None:
    """Cancel a head after a sweep, when the next sweep is far in the future."""
    ordering.SWEEP_SHARE = 1e-9
    sweeps = burst_runtime.store.ordering._sweeps
    await until(lambda: "default" in sweeps and not sweeps["default"].is_first_round)
    sweeps["default"].due_at = time.monotonic() + HOUR
    await burst_runtime.runs.cancel(head_id)


burst_runtime = aj.Runtime(jobs=[apply, unblock])


@aj.job("test:sleep", limits=ORDERED)
async def sleep(ctx: aj.DurableContext, event: str, account: str = "7") -> None:
    await ctx.sleep("nap", HOUR)
    await ctx.step("record", lambda: done.append(event))


@aj.job("test:isolated", limits=aj.Ordered(by="path"), isolation="process")
def isolated(ctx: aj.JobContext, path: str) -> None:
    if ctx.attempt == 1:
        raise aj.Snooze(0.2)
    Path(path).write_text("written")


class Login(BaseModel):
    account: str = Field(repr=False)


class File(BaseModel):
    path: str


class Read(aj.Job[File, str]):
    name = "test:read"
    limits = (aj.Ordered(by="path"),)

    def perform(self, payload: File, ctx: aj.JobContext) -> str:
        return Path(payload.path).read_text()


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    done.clear()
    monkeypatch.setattr(claims, "ASSIGN_BATCH_SIZE", 3)
    monkeypatch.setattr(order_keys, "BATCH_SIZE", 3)
    monkeypatch.setattr(ordering, "SWEEP_BATCH_SIZE", 2)


@pytest.fixture
async def harness(every_url: str) -> AsyncIterator[JobHarness]:
    async with JobHarness(apply, elsewhere, sleep, store=every_url) as harness:
        yield harness


async def count_parked(runtime: aj.Runtime) -> int:
    async with runtime.store.engine.connect() as connection:
        return sum(key.startswith(PARKED) for key in await connection.scalars(select(runs.c.partition_key)))


async def wait_until_parked(runtime: aj.Runtime, count: int) -> None:
    while await count_parked(runtime) < count:
        await asyncio.sleep(0.02)


@pytest.mark.slow_variants
@pytest.mark.parametrize("trouble", ["retry", "snooze", "sleep"])
async def test_waiting_head_blocks_only_its_key(harness: JobHarness, trouble: str) -> None:
    runtime = harness.runtime
    await runtime.limits.set("account", concurrency=5)
    head = await (sleep.dispatch("A") if trouble == "sleep" else apply.dispatch("A", trouble=trouble))
    await elsewhere.dispatch("B")
    last = await apply.options(priority=9).dispatch("C")
    await apply.dispatch("x", "8")
    await harness.drain()
    assert done == ["x"]
    assert await count_parked(runtime) == 2
    assert await runtime.store.queues.ready() == {"default": 1, "other": 1}
    assert await runtime.store.depth.count_startable("default") == 0
    explanation = await runtime.runs.explain(last.id)
    assert explanation.status == "limited"
    assert head.id in explanation.reasons[0]
    assert "mostly account=7" in str(await runtime.diagnose())
    await harness.advance(2 * HOUR)
    assert done == list("xABC")


async def test_head_with_a_newer_version_blocks_its_key_on_an_old_worker(harness: JobHarness) -> None:
    head = apply.envelope("A").model_copy(update={"version": 2})
    await harness.runtime.store.dispatches.insert([head])
    await apply.dispatch("B")
    await apply.dispatch("x", "8")
    await harness.drain()
    assert done == ["x"]
    assert (await harness.runtime.runs.get(head.id)).attempt == 0


async def test_old_worker_does_not_claim_a_head_that_a_newer_release_partitioned(every_url: str) -> None:
    newer = aj.job("test:apply", limits=ORDERED, version=2, upcast=lambda payload, _: payload)(handle)
    async with JobHarness(newer, store=every_url, namespace="rollback") as harness:
        await harness.runtime.queues.pause("default")
        head = await newer.dispatch("A")
    async with JobHarness(apply, store=every_url, namespace="rollback") as harness:
        await harness.advance(1)  # Both clocks start at the same time, and B must be later than A.
        await harness.runtime.queues.resume("default")
        await apply.dispatch("B")
        await apply.dispatch("x", "8")
        await harness.drain()
        assert done == ["x"]
        assert (await harness.runtime.runs.get(head.id)).attempt == 0


async def test_none_is_not_ordered(harness: JobHarness) -> None:
    await apply.dispatch("A", None, "snooze")
    await apply.dispatch("B", None)
    await harness.drain()
    assert done == ["B"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("way", ["many", "batch", "transaction"])
async def test_position_counts_rather_than_envelope_creation(harness: JobHarness, way: str) -> None:
    runtime = harness.runtime
    envelopes = [apply.envelope(event) for event in "DCBA"][::-1]
    if way == "many":
        await runtime.dispatch_many(envelopes)
    elif way == "batch":
        async with runtime.batch("events") as batch:
            await batch.dispatch_many(envelopes)
    else:
        async with runtime.store.engine.begin() as tx:
            for envelope in envelopes:
                await runtime.dispatch(envelope, tx=tx)
    await harness.drain()
    assert done == list("ABCD")


@pytest.mark.slow
async def test_bulk_insert_from_a_client_without_the_job(make_runtime: MakeRuntime, every_url: str) -> None:
    async with make_runtime(store=every_url).client() as client:
        await client.dispatch_many(apply.envelopes([{"event": event} for event in "EDCBA"])[::-1])
    async with make_runtime(apply, store=every_url):
        await until(lambda: len(done) == 5)
    assert done == list("ABCDE")


@pytest.mark.slow
async def test_reused_idempotency_key_keeps_its_position(make_runtime: MakeRuntime, every_url: str) -> None:
    keyed = apply.options(idempotency_key="a", on_failed_key="new")
    runtime = make_runtime(apply, store=every_url)
    async with runtime.client():
        await (await keyed.dispatch("A")).cancel()
        await runtime.dispatch_many([keyed.envelope("A"), apply.envelope("B")])
    async with runtime:
        await until(lambda: len(done) == 2)
    assert done == list("AB")


@pytest.mark.slow
async def test_no_run_displaces_a_started_head(harness: JobHarness) -> None:
    dead = await apply.dispatch("B", trouble="fail")
    await apply.options(delay=60).dispatch("E")
    await aj.chain(apply.step("A", "7", "snooze"), apply.step("F", "7", "")).dispatch()
    await apply.dispatch("C")
    await apply.dispatch("D")
    await harness.advance(120)
    await harness.runtime.runs.retry(dead.id, force=True)
    await harness.drain()
    assert done == []
    await harness.advance(HOUR)
    assert done == list("ABCDEF")


async def test_late_commit_waits_for_a_started_head(any_url: str) -> None:
    async with JobHarness(apply, store=any_url) as harness:
        async with harness.runtime.store.engine.begin() as tx:
            await apply.options(tx=tx).dispatch("B")
            await apply.dispatch("A", trouble="snooze")
            await harness.drain()
        await harness.advance(2 * HOUR)
    assert done == list("AB")


@pytest.mark.slow
@pytest.mark.parametrize("way", ["cancel", "expire", "erase"])
async def test_sweep_frees_the_key(harness: JobHarness, way: str) -> None:
    runtime = harness.runtime
    await runtime.queues.pause("other")
    for account in "12345":
        await runtime.dispatch_many([elsewhere.envelope("blocked", account), apply.envelope("blocked", account)])
    head = await elsewhere.options(expires_in=60).dispatch("ada@example.com")
    await runtime.dispatch_many([apply.envelope(event) for event in "BC"])
    await harness.drain()
    assert await count_parked(runtime) == 7
    if way == "cancel":
        await head.cancel()
    elif way == "erase":
        await runtime.privacy.erase("text=ada@example.com", confirm=True)
    await harness.advance(120 if way == "expire" else 0)
    assert done == list("BC")


@pytest.mark.slow
@pytest.mark.parametrize(
    "before",
    [[], [aj.Concurrency(1, by="account")], [aj.Ordered(by="event")]],
    ids=["no limit", "concurrency", "another key"],
)
async def test_backlog_is_not_overtaken(make_runtime: MakeRuntime, every_url: str, before: Any) -> None:
    old = declare(*before)
    async with make_runtime(old, store=every_url).client() as client:
        envelopes = [old.options(priority=number).envelope(event) for number, event in enumerate("IHGFEDCBA")]
        await client.dispatch_many(envelopes[::-1])
    runtime = make_runtime(apply, store=every_url)
    async with runtime.client():
        await apply.dispatch("J")
    async with runtime:
        await until(lambda: len(done) == 10)
    assert done == list("ABCDEFGHIJ")


@pytest.mark.slow
async def test_adding_and_removing_ordered(make_runtime: MakeRuntime, every_url: str) -> None:
    plain = declare()
    async with make_runtime(plain, store=every_url):
        head = await plain.dispatch("A", trouble="retry")
        while (await head.run()).state != "retrying":
            await asyncio.sleep(0.02)
    async with make_runtime(apply, store=every_url) as runtime:
        await runtime.dispatch_many([apply.envelope(event) for event in "BCDEF"])
        await wait_until_parked(runtime, 5)
    async with make_runtime(plain, store=every_url):
        await until(lambda: len(done) == 5)


@pytest.mark.slow
async def test_runs_without_a_tenant_are_ordered_too(sqlite_url: str) -> None:
    job = declare(aj.Ordered(by=("tenant", "account")))
    async with JobHarness(job, store=sqlite_url) as harness:
        await harness.runtime.dispatch_many([job.envelope("A", trouble="retry"), job.envelope("B")])
        await harness.advance(2 * HOUR)
    assert done == ["A", "B"]


@pytest.mark.slow
async def test_changing_the_values_of_a_key_keeps_the_order(
    make_runtime: MakeRuntime, every_url: str, clock: aj.VirtualClock
) -> None:
    async with make_runtime(apply, store=every_url, clock=clock) as runtime:
        await runtime.dispatch_many([apply.envelope("A", trouble="retry"), apply.envelope("B")])
        await clock.advance(1)
    changed = declare(aj.Ordered(by=lambda payload: f"eu-{payload['account']}", key="account"))
    async with make_runtime(changed, store=every_url, clock=clock):
        await changed.dispatch("C")
        await clock.advance(2 * HOUR)
    assert done == ["A", "B", "C"]


@pytest.mark.slow
async def test_a_worker_without_the_encryption_key_keeps_the_order(
    make_runtime: MakeRuntime, every_url: str, clock: aj.VirtualClock
) -> None:
    job = declare(aj.Ordered(by=lambda payload: payload["account"], key="account"))
    new, old = (make_runtime(job, store=every_url, clock=clock, encryption=aj.Keys(aj.Keys.generate())) for _ in "12")
    async with new.client():
        await job.dispatch("A")
    async with old:
        await clock.advance(2.5 * MISSING_KEY_DELAY)
    async with new:
        await job.dispatch("B")
        await clock.advance(2 * HOUR)
    assert done == ["A", "B"]


@pytest.mark.slow
async def test_idle_worker_notices_a_canceled_head(make_runtime: MakeRuntime, every_url: str) -> None:
    async with make_runtime(apply, store=every_url) as runtime:
        head = await apply.dispatch("A", trouble="snooze")
        last = await apply.dispatch("B")
        await wait_until_parked(runtime, 1)
        async with make_runtime(store=every_url).client() as client:
            await client.runs.cancel(head.id)
        await last.result(timeout=60)


@pytest.mark.long
@pytest.mark.parametrize("canceled", ["before", "during"])
async def test_burst_performs_the_unblocked_runs(make_runtime: MakeRuntime, runs_url: str, canceled: str) -> None:
    async with make_runtime(apply, unblock) as runtime:
        heads = [await apply.dispatch("A", account, "snooze") for account in "12"]
        await runtime.dispatch_many([apply.envelope("B", account) for account in "1222"])
        await wait_until_parked(runtime, 4)
    async with runtime.client():
        await (runtime.runs.cancel if canceled == "before" else unblock.dispatch)(heads[1].id)
        await apply.options(expires_in=0.01).dispatch("A", "3")
        await apply.dispatch("B", "3")
        command = ("-m", "actorjobs", "worker", f"{__name__}:burst_runtime", "--burst")
        environment = os.environ | {"ACTORJOBS_STORE_URL": runs_url}
        worker = await asyncio.create_subprocess_exec(sys.executable, *command, env=environment)
        assert await worker.wait() == 0
        assert (await runtime.runs.counts()).states[aj.RunState.SUCCEEDED] == 4 + (canceled == "during")


@pytest.mark.long
async def test_class_job_waits_for_an_isolated_job(make_runtime: MakeRuntime, tmp_path: Path) -> None:
    path = str(tmp_path / "file")
    async with make_runtime(isolated, Read):
        await isolated.dispatch(path)
        assert await (await Read.dispatch(File(path=path))).result(timeout=60) == "written"


@pytest.mark.slow
async def test_ordered_queue_separates_tenants_and_namespaces(every_url: str) -> None:
    job = declare()
    queues = {"default": aj.Queue(limit=[aj.Ordered(by="tenant")])}
    for _ in range(2):
        async with JobHarness(job, store=every_url, queues=queues) as harness:
            for tenant, event, trouble in [("a", "A", ""), ("a", "B", "snooze"), ("a", "C", ""), ("b", "x", "")]:
                await job.options(tenant=tenant).dispatch(event, trouble=trouble)
                await harness.drain()
    assert done == list("AxAx")


@pytest.mark.slow
async def test_replaced_and_replayed_runs_go_to_the_end(every_url: str) -> None:
    latest = aj.job(
        "test:latest", limits=ORDERED, unique=aj.Unique(["account"], while_="active", on_conflict="replace")
    )(handle)
    async with JobHarness(apply, latest, store=every_url) as harness:
        first = await apply.dispatch("A")
        await latest.dispatch("old", trouble="snooze")
        await apply.dispatch("B")
        await harness.drain()
        await first.replay(again=True)
        await latest.dispatch("C")
        await harness.drain()
    assert done == list("ABAC")


@pytest.mark.slow
async def test_secret_key_is_a_digest_and_can_be_erased(make_runtime: MakeRuntime) -> None:
    @aj.job("test:secret", limits=ORDERED)
    async def secret(login: Login) -> None: ...

    with pytest.raises(aj.InvalidOption, match="secret everywhere"):
        make_runtime(secret, apply)
    async with make_runtime(secret, encryption=aj.Keys(aj.Keys.generate())) as runtime:
        for delay in (None, 0.01):
            await (await secret.options(delay=delay).dispatch(Login(account="ada@example.com"))).result(timeout=60)
        async with runtime.store.engine.connect() as connection:
            keys = set(await connection.scalars(select(runs.c.order_key)))
        assert keys == {f"account={digest_value('ada@example.com')}"}
        assert "order_key" in repr(await runtime.privacy.erase("text=ada@example.com"))


async def test_two_orders_are_rejected(make_runtime: MakeRuntime) -> None:
    queue = aj.Queue(limit=[aj.Ordered()])
    with pytest.raises(aj.InvalidOption, match="at most one Ordered"):
        declare(ORDERED, aj.Ordered(by="event"))
    with pytest.raises(aj.InvalidOption, match="at most one Ordered"):
        make_runtime(apply, queues={"default": queue})
    async with make_runtime(apply, queues={"other": queue}).client():
        with pytest.raises(aj.InvalidOption, match="at most one Ordered"):
            await apply.options(queue="other").dispatch("A")
