"""Work that several attempts or callers add, retry or replay is done exactly once."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import suppress
from typing import cast

import pytest

import actorjobs as aj

TENANTS = ("acme", "globex", "other", "third", "admin")

done: list[str] = []
is_fixed = False
fill_bodies: list[Callable[[int], Awaitable[object]]] = []
"""The body of the `fill` handler for this test. It receives the failure count."""
durable_bodies: list[Callable[[aj.DurableContext], Awaitable[object]]] = []
"""The body of the `fill_durably` handler for this test."""


def fix() -> None:
    """Make runs with `bad=True` succeed from now on."""
    global is_fixed
    is_fixed = True


@aj.job("filling:work", retry=aj.Retry(attempts=1))
async def work(label: str, bad: bool = False) -> None:
    if bad and not is_fixed:
        raise ValueError(label)
    done.append(label)


@aj.job("filling:once", unique=aj.Unique(("label",)))
async def once(label: str) -> None:
    done.append(label)


@aj.job("filling:hourly", retry=aj.Retry(attempts=1), unique=aj.Unique(period=3600))
async def hourly(label: str) -> None:
    if label == "bad" and not is_fixed:
        raise ValueError(label)
    done.append(label)


@aj.job("filling:latest", unique=aj.Unique(("label",), on_conflict="replace"))
async def latest(label: str, version: int) -> None:
    done.append(f"{label} {version}")


@aj.job("filling:fill", retry=aj.Retry(attempts=2, backoff=aj.Fixed(10)))
async def fill(ctx: aj.JobContext) -> None:
    """Run the test's body, then fail if this is the first attempt."""
    await fill_bodies[-1](ctx.failures)
    if not ctx.failures and not is_fixed:
        raise ConnectionError("after the work")


@aj.job("filling:durable", retry=aj.Retry(attempts=2, backoff=aj.Fixed(10)))
async def fill_durably(ctx: aj.DurableContext) -> None:
    """Run the test's body, then fail until `fix` is called."""
    await durable_bodies[-1](ctx)
    if not is_fixed:
        raise aj.Fail("after the work")


@pytest.fixture(autouse=True)
def _reset() -> None:
    global is_fixed
    is_fixed = False
    done.clear()


@pytest.fixture
async def runtime(url: str, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    async with aj.Runtime(store=url, jobs=[work, once, hourly, latest, fill, fill_durably], clock=clock) as runtime:
        yield runtime


async def fill_twice(clock: aj.VirtualClock, body: Callable[[int], Awaitable[object]]) -> None:
    """Run a handler that fills a batch in two attempts."""
    fill_bodies[:] = [body]
    run = await fill.dispatch()
    await clock.advance(minutes=1)
    assert (await run.run()).state == "succeeded", (await run.run()).errors


# --- handler retries --------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("is_compact", [False, True])
async def test_retry_adds_only_new_runs(runtime: aj.Runtime, clock: aj.VirtualClock, is_compact: bool) -> None:
    async def rows(failures: int) -> None:
        labels = [f"row {n}" for n in range(2 + failures)]
        async with runtime.batch("B") as batch:
            if is_compact:
                runs = await batch.dispatch_many(work.envelopes([{"label": label} for label in labels]))
            else:
                runs = await batch.dispatch_many([work.envelope(label) for label in labels])
            assert [(await run.run()).payload["label"] for run in runs] == labels
            if not failures:
                raise ConnectionError

    await fill_twice(clock, rows)
    assert done == ["row 0", "row 1", "row 2"]


async def test_retry_does_not_repeat_a_chain_from_a_thread(url: str, clock: aj.VirtualClock) -> None:
    @aj.job("filling:in_thread", retry=aj.Retry(2, aj.Fixed(0)))
    def in_thread(ctx: aj.JobContext) -> None:
        ctx.batch.dispatch_sync(aj.chain(work.step("first"), work.step("last")))
        if not ctx.failures:
            raise ConnectionError

    async with aj.Runtime(store=url, jobs=[work, in_thread], clock=clock) as runtime:
        async with runtime.batch("B") as batch:
            await batch.dispatch(in_thread)
        await clock.advance(minutes=1)
        assert len([run async for run in batch.runs()]) == 3
    assert done == ["first", "last"]


async def test_retry_links_new_runs_to_existing_runs(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def chains(failures: int) -> None:
        async with runtime.batch("B") as batch:
            if failures:  # The second link looks like the other chain's, but is a separate run.
                await batch.dispatch(aj.chain(work.step("new"), work.step("last")))
            first = work.envelope("first")
            await batch.dispatch(first)
            steps = [work.options(after=first.id).envelope(label) for label in ("last", "more")[: 1 + failures]]
            await batch.dispatch_many(steps)
            if not failures:
                raise ConnectionError

    await fill_twice(clock, chains)
    assert sorted(done) == ["first", "last", "last", "more", "new"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("job", [work.options(idempotency_key="1"), once.options(delay=30), hourly])
async def test_retry_skips_preexisting_runs(
    runtime: aj.Runtime, clock: aj.VirtualClock, job: aj.ArgsDispatchable[[str], None]
) -> None:
    async def add(failures: int) -> None:
        async with runtime.batch("B") as batch:
            runs = [await batch.dispatch(job, "row") for _ in range(2)]
        assert {run.id for run in runs} == {existing.id}

    existing = await job.dispatch("row")
    await fill_twice(clock, add)
    assert done == ["row"]
    [info] = await runtime.batches.list()
    assert (info.state, info.total) == ("succeeded", 1)


async def test_repeated_unique_work_is_not_lost(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def add(failures: int) -> None:
        async with runtime.batch("B") as batch:
            for _ in range(1 + failures):
                await batch.dispatch(once, "index")

    await fill_twice(clock, add)
    assert done == ["index", "index"]


async def test_retry_continues_with_remaining_work(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    remaining = ["a", "b"]

    async def add(failures: int) -> None:
        for name in list(remaining):
            if not failures and name == "b":
                raise ConnectionError
            async with runtime.batch("pages", then=work.envelope("then")) as batch:
                await batch.dispatch_many([work.envelope(f"{name}{page}") for page in "12"])
            remaining.remove(name)

    await fill_twice(clock, add)
    assert done == ["a1", "a2", "then", "b1", "b2", "then"]


async def test_handler_creates_new_batch_after_snooze(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    rounds = iter(range(3))

    async def add(failures: int) -> None:
        async with runtime.batch("B") as batch:
            await batch.dispatch(work, "round")
        if next(rounds, None) is not None:
            raise aj.Snooze(60)

    fill_bodies[:] = [add]
    await fill.options(retry=aj.Retry(attempts=1)).dispatch()
    await clock.advance(minutes=10)
    assert done == ["round"] * 4


async def test_snooze_inside_batch_block_keeps_batch_open(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    pages = ["1", "2", "3"]

    async def add(failures: int) -> None:
        async with runtime.batch("before") as before:
            await before.dispatch(work, "before")
        calls = {kind: work.envelope(kind) for kind in ("then", "catch", "finally_")}
        async with runtime.batch("B", **calls) as batch:
            await batch.dispatch(work, "first")
            if pages:
                await batch.dispatch(work, pages.pop(0))
                raise aj.Snooze(60)
        async with runtime.batch("after") as after:
            await after.dispatch(work, "after")

    fix()
    fill_bodies[:] = [add]
    await fill.dispatch()
    await clock.advance(minutes=10)
    assert sorted(done) == ["1", "2", "3", "after", "before", "finally_", "first", "then"]
    assert [(info.name, info.state) for info in await runtime.batches.list()] == [
        (name, "succeeded") for name in ("after", "B", "before")
    ]


async def test_a_member_adds_to_its_batch_once(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def add(failures: int) -> None:
        for label in "12":
            await aj.current_context().batch.dispatch(work, label)  # type: ignore[union-attr]

    fill_bodies[:] = [add]
    async with runtime.batch("B") as batch:
        await batch.dispatch(fill)
    await clock.advance(minutes=1)
    assert done == ["1", "2"]
    assert (await batch.progress()).total == 3


async def test_replay_reuses_what_failed_run_created(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def add(failures: int) -> None:
        ctx = aj.current_context()
        assert ctx.batch is not None
        await ctx.batch.dispatch(work, "sibling")
        async with runtime.batch("own") as own_batch:
            await own_batch.dispatch(work, "inside")

    fill_bodies[:] = [add]
    async with runtime.batch("B") as batch:
        run = await batch.dispatch(fill.options(retry=aj.Retry(attempts=1)))
    await clock.advance(minutes=1)
    assert (await run.run()).state == "dead_lettered"
    for _ in range(2):
        run = await run.replay()
        await clock.advance(minutes=1)
    fix()
    run = await run.replay()
    await clock.advance(minutes=1)
    assert ((await run.run()).state, done) == ("succeeded", ["sibling", "inside"])
    assert ((await batch.progress()).state, (await batch.progress()).total) == ("succeeded", 2)


async def test_a_handler_and_its_child_are_replayed_together(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def add(failures: int) -> None:
        batch = aj.current_context().batch
        assert batch is not None
        child = await batch.dispatch(work, "child", bad=True)
        await child.result()  # This may fail again if the handler's replay starts before the child's.

    fill_bodies[:] = [add]
    async with runtime.batch("B") as batch:
        await batch.dispatch(fill)
    await clock.advance(minutes=1)
    fix()
    assert (await runtime.runs.replay_many(batch=batch.id)).done == 2
    await clock.advance(minutes=1)
    info = await batch.progress()
    assert (done, info.state, info.total) == (["child"], "succeeded", 2)


async def test_retry_adds_another_inner_batch(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def nested(failures: int) -> None:
        async with runtime.batch("outer") as outer:
            for part in range(1 + failures):
                async with outer.batch("inner") as inner:
                    await inner.dispatch(work, f"part {part}")

    await fill_twice(clock, nested)
    assert done == ["part 0", "part 1"]
    assert {info.state for info in await runtime.batches.list()} == {"succeeded"}


async def test_new_run_with_same_key_replaces_dead_lettered_member(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def add(failures: int) -> None:
        if failures:
            fix()
        async with runtime.batch("B") as batch:
            part = await batch.dispatch(work.options(idempotency_key="1"), "part", bad=True)
        if failures:
            await part.result()

    await fill_twice(clock, add)
    assert done == ["part"]
    [info] = await runtime.batches.list()
    assert (info.state, info.total) == ("succeeded", 1)


@pytest.mark.slow_variants
@pytest.mark.parametrize("versions", [[1, 2], [1, 2, 1]])
async def test_retry_keeps_latest_payload_version(
    runtime: aj.Runtime, clock: aj.VirtualClock, versions: list[int]
) -> None:
    async def add(failures: int) -> None:
        async with runtime.batch("B") as batch:
            for version in versions:
                await batch.dispatch(latest.options(delay=60), "row", version)

    await fill_twice(clock, add)
    await clock.advance(minutes=1)
    assert done == [f"row {versions[-1]}"]


@pytest.mark.slow
async def test_forced_replay_of_old_payload_does_not_replace_newer_run(url: str, clock: aj.VirtualClock) -> None:
    newest = aj.Unique(("name",), while_="queued", on_conflict="replace")

    @aj.job("filling:page", retry=aj.Retry(attempts=1), unique=newest)
    async def write(name: str, version: int) -> None:
        if not is_fixed:
            raise ValueError(name)
        done.append(f"{name} {version}")

    async with aj.Runtime(store=url, jobs=[write, work], clock=clock) as runtime:
        old = await write.dispatch("page", 1)
        await clock.advance(1)
        async with runtime.batch("B", then=work.envelope("then")) as batch:
            new = await batch.dispatch(write, "page", 2)
        await clock.advance(1)
        fix()
        await old.replay(force=True)
        await clock.advance(1)
        assert ((await batch.progress()).state, done) == ("failed", ["page 1"])
        await runtime.runs.retry(new.id)
        await clock.advance(1)
        assert ((await batch.progress()).state, done) == ("succeeded", ["page 1", "page 2", "then"])


@pytest.mark.slow
async def test_each_step_adds_its_own_runs(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def one_day() -> None:
        async with runtime.batch("day") as batch:
            await batch.dispatch(work, "row")
        if not cast("aj.DurableContext", aj.current_context()).step_failures:
            raise ConnectionError("after the work")

    async def add(ctx: aj.DurableContext) -> None:
        for day in range(3):
            await ctx.step(f"day {day}", one_day)
            await ctx.sleep("pause", 3600)

    fix()
    durable_bodies[:] = [add]
    run = await fill_durably.dispatch()
    await clock.advance(hours=5)
    assert ((await run.run()).state, done) == ("succeeded", ["row"] * 3)
    assert [info.state for info in await runtime.batches.list()] == ["succeeded"] * 3


async def test_batch_finishes_when_handler_continues_without_it(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def add(failures: int) -> None:
        with suppress(ConnectionError):
            async with runtime.batch("B", finally_=work.envelope("finally")) as batch:
                await batch.dispatch(work, "row")
                raise ConnectionError

    fix()
    fill_bodies[:] = [add]
    await fill.dispatch()
    await clock.advance(minutes=5)
    assert (sorted(done), [str(info.state) for info in await runtime.batches.list()]) == (
        ["finally", "row"],
        ["failed"],
    )


async def test_retry_does_not_fill_canceled_batch(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def add(failures: int) -> None:
        async with runtime.batch("B", then=work.envelope("then")) as batch:
            await batch.dispatch(work, "1")
            if not failures:
                raise ConnectionError
            await batch.dispatch(work, "2")

    fill_bodies[:] = [add]
    run = await fill.dispatch()
    await clock.advance(1)
    [info] = await runtime.batches.list()
    await runtime.batches.cancel(info.id)
    await clock.advance(minutes=5)
    assert (done, (await run.run()).state) == (["1"], "dead_lettered")


# --- reentering a batch by key ----------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_catch_runs_once_when_batch_is_reentered(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    for n in range(3):
        with suppress(ConnectionError):
            async with runtime.batch("B", key="k", catch=work.envelope(f"catch {n}")) as batch:
                await batch.dispatch(work, "bad", bad=n == 1)
                if n < 2:
                    raise ConnectionError
        await clock.advance(minutes=1)
    assert done == ["bad", "catch 1", "bad"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("job", [work.options(idempotency_key="1"), hourly])
@pytest.mark.parametrize("exists", [False, True])
async def test_refilling_skips_existing_runs(
    runtime: aj.Runtime, clock: aj.VirtualClock, job: aj.ArgsDispatchable[[str], None], exists: bool
) -> None:
    if exists:
        await job.dispatch("row")
    for _ in range(2):
        async with runtime.batch("B", key="k") as batch:
            await batch.dispatch(job, "row")
        await clock.advance(minutes=1)
        info = await batch.progress()
        assert (info.state, info.total) == ("succeeded", 1)
    with pytest.raises(aj.RunStateConflict, match="has finished and cannot accept more runs"):
        await batch.dispatch(work, "other")
    assert done == ["row"]


async def test_run_that_replaces_older_run_counts_once(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    job = work.options(idempotency_key="1")
    await job.dispatch("row", bad=True)
    totals: list[tuple[int, int]] = []
    for _ in range(2):
        async with runtime.batch("B", key="k") as batch:
            await batch.dispatch(job, "row", bad=True)
        await clock.advance(minutes=1)
        info = await batch.progress()
        totals.append((info.done, info.total))
        fix()
    assert totals == [(0, 1), (1, 1)]


# --- preexisting members ----------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_batch_continues_without_member_that_is_deleted_by_force(
    runtime: aj.Runtime, clock: aj.VirtualClock
) -> None:
    job = once.options(delay=5)
    existing = [await job.dispatch("good"), await job.dispatch("deleted")]
    async with runtime.batch("outer", then=work.envelope("then")) as outer:
        async with outer.batch("inner") as inner:
            for label in ("good", "deleted"):
                await inner.dispatch(job, label)
            await inner.dispatch(work, "inner", bad=True)
        await outer.dispatch(work, "outer", bad=True)
    await clock.advance(1)
    await runtime.runs.delete(existing[1].id, force=True)
    await clock.advance(minutes=1)
    assert done == ["good"]
    fix()
    await runtime.batches.retry(outer.id)
    await clock.advance(minutes=1)
    assert sorted(done) == ["good", "inner", "outer", "then"]
    assert [(await batch.progress()).state for batch in (inner, outer)] == ["succeeded", "succeeded"]


async def test_retried_batch_adopts_unique_run_that_succeeded(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async with runtime.batch("first", then=work.envelope("then")) as first:
        failed = await first.dispatch(hourly, "bad")
    await clock.advance(1)
    fix()
    async with runtime.batch("second") as second:
        existing = await second.dispatch(hourly, "bad")
    await clock.advance(1)
    assert existing.id != failed.id
    await runtime.batches.retry(first.id)
    await clock.advance(minutes=1)
    assert done == ["bad", "then"]
    assert [(await batch.progress()).done for batch in (first, second)] == [1, 1]


@pytest.mark.slow_variants
@pytest.mark.parametrize("delay", [0, 600])
async def test_batch_continues_after_its_filling_run_is_deleted_by_force(
    runtime: aj.Runtime, clock: aj.VirtualClock, delay: int
) -> None:
    async def add(failures: int) -> None:
        batch = aj.current_context().batch
        assert batch is not None
        async with batch.batch("inner") as inner:
            await inner.dispatch(work.options(delay=delay), "row")
            raise ConnectionError

    fill_bodies[:] = [add]
    async with runtime.batch("outer", then=work.envelope("then")) as outer:
        run = await outer.dispatch(fill.options(retry=aj.Retry(attempts=1)))
    await clock.advance(minutes=1)
    await runtime.runs.delete(run.id, force=True)
    await clock.advance(minutes=20)
    assert (done, (await outer.progress()).state) == (["row", "then"], "succeeded")


async def test_members_are_retained_as_long_as_any_of_their_batches(
    runtime: aj.Runtime, clock: aj.VirtualClock
) -> None:
    """A succeeded batch has a shorter retention period than a failed batch."""
    jobs = [work.options(idempotency_key=key) for key in "12"]
    async with runtime.batch("short") as short, runtime.batch("long") as long:
        await short.dispatch(jobs[0], "1")
        for label, job in zip("12", jobs, strict=True):
            await long.dispatch(job, label)
        await short.dispatch(jobs[1], "2")
        await long.dispatch(work, "bad", bad=True)
    await clock.advance(days=8)
    assert [info.name for info in await runtime.batches.list()] == ["long"]
    assert [run.payload["label"] async for run in long.runs("succeeded")] == ["2", "1"]
    await clock.advance(days=30)
    assert await runtime.batches.list() == []
    await clock.advance(days=1)
    assert (await runtime.runs.list()).runs == []


# --- canceling and retrying -------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("is_sealed", [True, False])
@pytest.mark.parametrize("is_run_retried", [True, False])
async def test_immediately_canceled_batch_finishes_after_retry(
    runtime: aj.Runtime, clock: aj.VirtualClock, is_sealed: bool, is_run_retried: bool
) -> None:
    """Retrying the whole batch reopens it if it was still being filled."""
    with suppress(ConnectionError):
        async with runtime.batch("B", key="k", finally_=work.envelope("finally")) as batch:
            run = await batch.dispatch(work.options(delay=5), "row")
            if not is_sealed:
                raise ConnectionError
    await runtime.batches.cancel(batch.id)
    await clock.advance(minutes=1)
    assert ((await batch.progress()).state, done) == ("failed", ["finally"])
    await (runtime.runs.retry(run.id) if is_run_retried else runtime.batches.retry(batch.id))
    await clock.advance(minutes=1)
    if is_run_retried:
        assert ((await batch.progress()).state, done) == ("failed", ["finally", "row", "finally"])
        return
    if not is_sealed:
        assert ((await batch.progress()).state, done) == ("open", ["finally", "row"])
        await runtime.batches.seal(batch.id)
        await clock.advance(minutes=1)
    assert ((await batch.progress()).state, done) == ("succeeded", ["finally", "row", "finally"])


@pytest.mark.slow
async def test_canceled_batch_does_not_run_delayed_then_callback(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    calls = {kind: work.options(delay=60).envelope(kind) for kind in ("then", "finally_")}
    async with runtime.batch("B", **calls) as batch:
        await batch.dispatch(work, "row")
    await clock.advance(10)
    await runtime.batches.cancel(batch.id)
    await clock.advance(minutes=5)
    assert ((await batch.progress()).state, done) == ("failed", ["row", "finally_"])
    await runtime.batches.retry(batch.id)
    await clock.advance(minutes=5)
    assert ((await batch.progress()).state, done) == ("succeeded", ["row", "finally_", "then", "finally_"])


# --- replays ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("how", ["replay_many", "replay each", "the same keys"])
async def test_canceled_chain_is_replayed_once(runtime: aj.Runtime, clock: aj.VirtualClock, how: str) -> None:
    async def dispatch() -> None:
        steps = [work.options(idempotency_key=label).step(label, bad=False) for label in "abc"]
        await aj.chain(work.options(idempotency_key="first", delay=60).step("first"), *steps).dispatch()

    await dispatch()
    await runtime.runs.cancel_many(job=work.name)
    assert (await runtime.runs.counts()).states[aj.RunState.CANCELED] == 4
    if how == "replay_many":
        assert (await runtime.runs.replay_many(job=work.name, state="canceled")).done == 4
    elif how == "replay each":
        for run in await runtime.runs.list(job=work.name):
            await runtime.runs.replay(run.id)
    else:
        await dispatch()
    await clock.advance(minutes=5)
    assert sorted(done) == ["a", "b", "c", "first"]


@pytest.mark.slow
async def test_replay_is_skipped_after_concurrent_retry(url: str, clock: aj.VirtualClock) -> None:
    class RetriesFirst:
        async def allows(self, access: aj.types.Access) -> bool:
            if access.action == "replay":
                await runtime.runs.retry(dead.id)
                await clock.advance(1)
            return True

    async with aj.Runtime(store=url, jobs=[work], clock=clock, policy=RetriesFirst()) as runtime:
        dead = await work.dispatch("row", bad=True)
        await clock.advance(1)
        fix()
        assert (await runtime.runs.replay_many(job=work.name)).done == 0
        await clock.advance(1)
    assert done == ["row"]


@pytest.mark.slow
async def test_schedule_skips_tick_while_replay_is_unfinished(url: str, clock: aj.VirtualClock) -> None:
    @aj.job("filling:report", retry=aj.Retry(attempts=1))
    async def report(ctx: aj.DurableContext) -> None:
        if not is_fixed:
            raise ConnectionError
        await ctx.step("begin", done.append, f"{clock.now():%H:%M}")
        await ctx.sleep("pause", 1800)

    async with aj.Runtime(store=url, jobs=[report], clock=clock) as runtime:
        await runtime.schedules.put(aj.Schedule("hourly", job=report, every=3600, overlap="skip"))
        await clock.advance(minutes=110)
        fix()
        [dead] = await runtime.runs.list()
        await runtime.runs.replay(dead.id)
        await clock.advance(minutes=80)
    assert done == ["01:50", "03:00"]


@pytest.mark.slow
async def test_replay_has_original_attempt_limit(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    run = await work.dispatch("row", bad=True)
    for _ in range(3):
        await clock.advance(1)
        assert (await run.run()).state == "dead_lettered"
        await runtime.runs.retry(run.id)
    await clock.advance(1)
    again = await runtime.runs.replay(run.id)
    await clock.advance(1)
    assert len(await runtime.runs.attempts(run.id)) == 4
    assert len(await runtime.runs.attempts(again.id)) == 1


async def test_from_step_recreates_only_later_batches(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def add_batch(ctx: aj.DurableContext) -> None:
        assert ctx.batch is not None
        async with ctx.batch.batch("B", then=work.envelope("then")) as batch:
            await batch.dispatch(work, "row")

    async def add(ctx: aj.DurableContext) -> None:
        await ctx.step("pay", done.append, "pay")
        await ctx.step("batch", add_batch, ctx)
        await ctx.sleep("pause", 60)
        await ctx.step("mail", done.append, "mail")

    durable_bodies[:] = [add]
    async with runtime.batch("outer", then=work.envelope("all")) as outer:
        run = await outer.dispatch(fill_durably)
    await clock.advance(minutes=5)
    assert ((await run.run()).state, done) == ("dead_lettered", ["pay", "row", "then", "mail"])
    fix()
    await runtime.runs.retry(run.id, from_step="pay")
    await clock.advance(minutes=5)
    assert done[4:] == ["pay", "row", "then", "mail", "all"]
    assert (await outer.progress()).state == "succeeded"


async def test_from_step_repeats_nested_batches(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    async def load() -> None:
        async with runtime.batch("outer") as outer:
            await outer.dispatch(work, "first")
            async with outer.batch("inner") as inner:
                done.append("load")
                await inner.dispatch(work, "row")

    async def add(ctx: aj.DurableContext) -> None:
        await ctx.step("begin", done.append, "begin")
        await ctx.step("load", load)

    durable_bodies[:] = [add]
    run = await fill_durably.dispatch()
    await clock.advance(minutes=1)
    assert sorted(done) == ["begin", "first", "load", "row"]
    fix()
    new = await runtime.runs.retry(run.id, from_step="load")
    await clock.advance(minutes=1)
    assert ((await runtime.runs.get(new.id)).state, sorted(done[4:])) == ("succeeded", ["first", "load", "row"])
    newest = {info.name: (info.state, info.total) for info in reversed(await runtime.batches.list())}
    assert newest == {"outer": ("succeeded", 2), "inner": ("succeeded", 1)}


@pytest.mark.slow_variants
@pytest.mark.parametrize("how", ["retry", "replay"])
async def test_batch_finishes_when_its_handler_is_dead_lettered(
    runtime: aj.Runtime, clock: aj.VirtualClock, how: str
) -> None:
    async def add(failures: int) -> None:
        batch = aj.current_context().batch
        assert batch is not None
        async with batch.batch("pages") as pages:
            await pages.dispatch(work, "page 1")
            if not is_fixed:
                raise ConnectionError
            await pages.dispatch(work, "page 2")

    fill_bodies[:] = [add]
    calls = {kind: work.envelope(kind) for kind in ("then", "catch", "finally_")}
    async with runtime.batch("B", **calls) as batch:
        await batch.dispatch(fill.options(retry=aj.Retry(attempts=1)))
    await clock.advance(minutes=5)
    assert ((await batch.progress()).state, done) == ("failed", ["page 1", "catch", "finally_"])
    fix()
    [dead] = await runtime.runs.list(state="dead_lettered")
    await getattr(runtime.runs, how)(dead.id)
    await clock.advance(minutes=5)
    assert ((await batch.progress()).state, done[3:]) == ("succeeded", ["page 2", "then", "finally_"])


# --- tenants ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("caller", [None, "admin"])
async def test_members_inherit_tenant_of_batch(runtime: aj.Runtime, clock: aj.VirtualClock, caller: str | None) -> None:
    with aj.tenant(caller):
        for owner in ("acme", "globex"):
            async with runtime.batch("B", tenant=owner, then=work.envelope("then")) as batch:
                await batch.dispatch(work.options(idempotency_key="1"), "run")
                await batch.dispatch_many([work.options(idempotency_key="2").envelope("many")])
                await batch.dispatch(aj.chain(work.options(idempotency_key="3").step("step", bad=False)))
                async with batch.batch("part", key="k") as part:
                    await part.dispatch(work.options(idempotency_key="4"), "part")
                await batch.dispatch(work.options(tenant="other"), "other")
                with aj.tenant("third"):
                    await batch.dispatch(work, "third")
    await clock.advance(minutes=1)
    labels = {name: [run.payload["label"] for run in await runtime.runs.list(tenant=name)] for name in TENANTS}
    expected = ["many", "part", "run", "step", "then"]
    assert {name: sorted(names) for name, names in labels.items()} == {
        "acme": expected,
        "globex": expected,
        "other": ["other"] * 2,
        "third": ["third"] * 2,
        "admin": [],
    }
