"""Operator actions keep a run's position in its `Ordered` key, and its due time."""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import timedelta

import pytest
from sqlalchemy import update

import actorjobs as aj
from actorjobs._admin import bulk
from actorjobs._store.context import quarantine
from actorjobs._store.schema.tables import runs
from actorjobs.testing.harness import JobHarness
from tests.conftest import MakeRuntime
from tests.support.waiting import becomes, polling, until

done: list[str] = []
failing: set[str] = set()


async def handle(event: str, account: int = 7) -> None:
    if event in failing:
        raise ConnectionError
    done.append(event)


ORDERED = aj.Ordered(by="account")
apply = aj.job("test:apply", limits=ORDERED, retries=1, retry_delay=1)(handle)
strict = aj.job("test:strict", limits=aj.Ordered(by="account", on_dead_letter="hold"), retries=0)(handle)
plain = aj.job("test:plain")(handle)


@aj.job("test:durable", limits=ORDERED)
async def durable_parent(ctx: aj.DurableContext, account: int, delay: int) -> None:
    await ctx.wait_for(await ctx.dispatch("child", apply.options(delay=delay), "child"))


@aj.job("test:parent", limits=ORDERED)
async def plain_parent(account: int) -> None:
    await (await aj.chain(apply.step("child", account), plain.step("last", account)).dispatch()).result()


@pytest.fixture(autouse=True)
def reset() -> None:
    done.clear()
    failing.clear()


@pytest.fixture
async def harness(every_url: str) -> AsyncIterator[JobHarness]:
    async with JobHarness(apply, strict, plain, durable_parent, plain_parent, store=every_url) as harness:
        yield harness


async def explain(harness: JobHarness, run_id: str) -> str:
    return " ".join((await harness.runtime.runs.explain(run_id)).reasons)


@pytest.mark.slow_variants
@pytest.mark.parametrize("action", ["retry", "replay"])
async def test_order_of_the_commands_does_not_matter(harness: JobHarness, action: str) -> None:
    runtime = harness.runtime
    failing.update("ABC")
    handles = [await apply.dispatch(event) for event in "ABC"]
    await harness.advance(10)
    assert not any(["out of order" in await explain(harness, run.id) for run in handles])
    failing.clear()
    await runtime.queues.pause("default")
    _, canceled, _ = [await apply.dispatch(event) for event in "DEF"]
    await canceled.cancel()
    for run in (canceled, *reversed(handles)):
        await harness.advance(1)
        await getattr(runtime.runs, action)(run.id)
    await runtime.queues.resume("default")
    await harness.advance(1)
    assert done == list("ABCDEF")


@pytest.mark.slow
@pytest.mark.parametrize("action", ["retry_many", "replay_many"])
async def test_bulk_recovery_follows_positions_rather_than_ids(
    harness: JobHarness, action: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bulk, "GROUP_SIZE", 2)
    failing.update("ABCDE")
    await harness.runtime.dispatch_many([apply.envelope(event) for event in "EDCBA"][::-1])
    await harness.advance(10)
    failing.clear()
    for limit, count in ((3, 3), (None, 2)):
        assert (await getattr(harness.runtime.runs, action)(job="test:apply", limit=limit)).done == count
        await harness.drain()
    assert done == list("ABCDE")


@pytest.mark.slow_variants
@pytest.mark.parametrize("seconds", [0, 60])
async def test_rescheduled_run_keeps_its_position(harness: JobHarness, seconds: int) -> None:
    runtime = harness.runtime
    await runtime.queues.pause("default")
    _, moved, _ = [await apply.dispatch(event) for event in "ABC"]
    await harness.advance(1)
    await runtime.runs.reschedule(moved.id, harness.clock.now() + timedelta(seconds=seconds))
    await runtime.queues.resume("default")
    await harness.advance(61)
    assert done == list("ABC")


async def test_undoing_a_cancellation_keeps_the_due_time(harness: JobHarness) -> None:
    runtime = harness.runtime
    single = await apply.options(delay=60).dispatch("B")
    await plain.options(after=[single]).dispatch("C")
    async with runtime.batch("later") as batch:
        await batch.dispatch_many([plain.options(delay=90).envelope("D")])
    await single.cancel()
    await runtime.batches.cancel(batch.id)
    await harness.drain()
    assert (await runtime.runs.retry(single.id)).state == "scheduled"
    await runtime.batches.retry(batch.id)
    await apply.dispatch("A")
    await harness.advance(59)
    assert done == ["A"]
    await harness.advance(32)
    assert done == list("ABCD")


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("action", "expected"), [("retry", "xAB"), ("replay", "xAB"), ("cancel", "xB"), ("delete", "xB")]
)
async def test_dead_letter_holds_its_key(harness: JobHarness, action: str, expected: str) -> None:
    runtime = harness.runtime
    failing.add("A")
    dead = await strict.dispatch("A")
    behind = await apply.dispatch("B")
    await strict.dispatch("x", 8)
    await harness.drain()
    await runtime.runs.retry(dead.id)
    await harness.advance(5)
    await runtime.store.retention.purge({aj.RunState.DEAD_LETTERED: 1}, 100)
    assert done == ["x"]
    for text in (await explain(harness, dead.id), await explain(harness, behind.id), str(await runtime.diagnose())):
        assert f"runs cancel {dead.id}" in text
    failing.clear()
    await getattr(runtime.runs, action)(dead.id)
    await harness.advance(1)
    assert done == list(expected)
    assert not await runtime.store.limits.holders(1)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["invalid payload", "corrupt"])
async def test_dead_letter_holds_its_key_without_reaching_the_handler(harness: JobHarness, cause: str) -> None:
    runtime = harness.runtime
    async with runtime.store.engine.begin() as tx:
        dead = await strict.options(tx=tx).dispatch("A")
        await tx.execute(update(runs).where(runs.c.id == dead.id).values(payload="{}"))
        if cause == "corrupt":
            await tx.run_sync(quarantine, dead.id, harness.clock.now(), "unreadable")
    await strict.dispatch("B")
    await harness.advance(5)
    assert done == []
    assert (await runtime.runs.cancel_many(state="dead_lettered")).done == 1
    await harness.advance(1)
    assert done == ["B"]


async def test_poison_run_holds_its_key(make_runtime: MakeRuntime, every_url: str) -> None:
    async with make_runtime(strict, store=every_url).client() as client:
        run = await strict.dispatch("A")
        lost = {"state": "running", "attempt": 5, "started_attempt": 5, "lost_attempts": 4, "claimed_by": "gone"}
        async with client.store.engine.begin() as tx:
            await tx.execute(update(runs).where(runs.c.id == run.id).values(**lost, claimed_at=runs.c.inserted_at))
    async with make_runtime(plain, store=every_url) as rescuer:
        async for _ in polling():  # Only a worker with the job knows whether it has an `on_failure`.
            if (await rescuer.runs.get(run.id)).state != "running":
                break
    async with make_runtime(strict, store=every_url) as worker:
        assert (await worker.runs.wait(run.id, timeout=60)).reason == "poison"
        assert await worker.store.limits.holders(1) == {run.id: "account=7"}


def test_unknown_dead_letter_policy_is_rejected() -> None:
    with pytest.raises(aj.InvalidOption, match="'continue' or 'hold'"):
        aj.Ordered(on_dead_letter="block")  # type: ignore[arg-type]


@pytest.mark.slow_variants
@pytest.mark.parametrize("delay", [0, 5, None], ids=["durable", "delayed child", "plain handler and chain"])
async def test_waiting_for_a_child_with_the_same_key_is_rejected(harness: JobHarness, delay: int | None) -> None:
    parent = await (plain_parent.dispatch(7) if delay is None else durable_parent.dispatch(7, delay))
    other = await durable_parent.dispatch(8, 0)
    await harness.advance(10)
    run = await parent.run()
    assert run.state == "dead_lettered"
    assert "would deadlock" in run.errors[-1].message
    assert (await other.run()).state == "succeeded"


@pytest.mark.parametrize(
    "size",
    [
        pytest.param(24, marks=pytest.mark.slow),
        # Ordered runs are replayed one transaction at a time, which takes minutes on a busy server.
        pytest.param(1200, marks=pytest.mark.long),
    ],
)
@pytest.mark.parametrize("action", ["retry_many", "replay_many", "batch"])
async def test_bulk_recovery_keeps_the_order_with_a_live_worker(
    make_runtime: MakeRuntime, every_url: str, action: str, size: int
) -> None:
    job = aj.job("test:live", limits=ORDERED, retries=0)(handle)
    keys = size // 24
    envelopes = [job.envelope(str(number), number % keys) for number in reversed(range(size))][::-1]
    failing.update(map(str, range(size)))
    async with make_runtime(job, store=every_url) as runtime:
        async with runtime.batch("outer") as outer, outer.batch("a") as first, outer.batch("b") as second:
            for index, batch in enumerate([outer, second, first] * 2):
                await batch.dispatch_many(envelopes[index * size // 6 : (index + 1) * size // 6])

        async def has_failed() -> bool:
            return (await runtime.batches.get(outer.id)).state == "failed"

        await becomes(has_failed)
        failing.clear()
        if action == "batch":
            await runtime.batches.retry(outer.id)
        else:
            await getattr(runtime.runs, action)(job="test:live", rate=min(size, 300))
        await until(lambda: len(done) == size)
    for key in range(keys):
        assert [number for number in map(int, done) if number % keys == key] == list(range(key, size, keys))
