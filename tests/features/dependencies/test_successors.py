"""A successor replaces an earlier run in its batch, chain, callbacks and results."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import suppress

import pytest

import actorjobs as aj
from tests.features.batches.test_batches import ended
from tests.support.waiting import becomes

is_fixed = False
seen: list[str] = []
runtimes: list[aj.Runtime] = []
done: dict[str, str] = {}


@aj.job("successors:work", retry=aj.Retry(attempts=1))
async def work(label: str) -> str:
    if label == "bad" and not is_fixed:
        raise ValueError(label)
    return label


@aj.job("successors:follow")
async def follow(label: str) -> str:
    return f"{label}, then more"


@aj.job("successors:then")
async def then(ctx: aj.JobContext) -> None:
    assert ctx.batch is not None
    seen.extend(sorted([run.result async for run in ctx.batch.runs("succeeded")]))


@aj.job("successors:call")
async def call(name: str) -> None:
    seen.append(name)


@aj.job("successors:once", unique=aj.Unique(("name",), on_conflict="replace"))
async def once(name: str, text: str) -> str:
    return text


@aj.job("successors:resize", unique=aj.Unique(("width",)))
async def resize(image: str, width: int = 800) -> str:
    return f"{image} at {width}"


@aj.job("successors:load", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0)))
async def load(ctx: aj.JobContext, files: int) -> list[str]:
    """Fill one batch per file, then fail the first attempt."""
    ids: list[str] = []
    for file in range(files):
        async with runtimes[0].batch("pages", then=then) as batch:
            for page in range(3):
                name = f"{file}-{page}"
                await batch.dispatch(work.options(idempotency_key=name), name)
        ids.append(batch.id)
    if ctx.attempt == 1:
        raise ConnectionError("after the work")
    return ids


@aj.job("successors:load-plain", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0)))
async def load_plain(ctx: aj.JobContext) -> list[str]:
    """Fill a batch without keys, then fail the first attempt."""
    async with runtimes[0].batch("pages") as batch:
        runs = [await batch.dispatch(call, "same") for _ in range(2)]
        runs += await batch.dispatch_many([call.envelope("many")])
        runs.append(await batch.dispatch(aj.chain(work.step("first"), follow.step())))
    if ctx.attempt == 1:
        raise ConnectionError("after the work")
    return [run.id for run in runs]


@aj.job("successors:load-rest", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0)))
async def load_rest(ctx: aj.JobContext) -> list[str]:
    """Skip the file that the first attempt has processed."""
    for file in "xy":
        if file not in done:
            async with runtimes[0].batch("pages", then=call.envelope(f"{file} done")) as batch:
                await batch.dispatch(work.options(idempotency_key=file), file)
            done[file] = batch.id
            if ctx.attempt == 1:
                raise ConnectionError("after the first file")
    return list(done.values())


@aj.job("successors:linger")
async def linger() -> None:
    await asyncio.Event().wait()


@pytest.fixture(params=["sqlite_url", pytest.param("postgres_url", marks=pytest.mark.long)])
def url(request: pytest.FixtureRequest) -> str:
    any_url: str = request.getfixturevalue(request.param)
    return any_url


@pytest.fixture
async def runtime(url: str) -> AsyncGenerator[aj.Runtime]:
    global is_fixed
    is_fixed = False
    seen.clear()
    done.clear()
    async with aj.Runtime(
        store=url, jobs=[work, follow, then, linger, resize, call, once, load, load_rest, load_plain], grace=1
    ) as runtime:
        runtimes[:] = [runtime]
        yield runtime


async def fail_then_fix(runtime: aj.Runtime) -> None:
    """Wait for a dead letter, then make the failing work succeed."""
    global is_fixed
    await becomes(lambda: _has_runs(runtime, "dead_lettered"))
    is_fixed = True


async def _has_runs(runtime: aj.Runtime, state: str) -> bool:
    return bool((await runtime.runs.list(state=state)).runs)


@pytest.mark.slow_variants
@pytest.mark.parametrize("how", ["replay", "the same key", "replay of a replay"])
async def test_successor_continues_batch_and_chain(runtime: aj.Runtime, how: str) -> None:
    keyed = work.options(idempotency_key="k")
    async with runtime.batch("b", then=then) as batch:
        await batch.dispatch(work, "good")
        old = await batch.dispatch(keyed, "bad")
    after = await follow.options(after=old).dispatch("first")
    await fail_then_fix(runtime)
    if how == "the same key":
        new = await keyed.dispatch("bad")
    else:
        new = await old.replay()
    if how == "replay of a replay":
        assert await new.result(timeout=60) == "bad"
        await new.replay(again=True)  # This creates an independent copy.
    info = await ended(runtime, batch)
    assert (info.state, info.done, info.failed, info.total) == ("succeeded", 2, 0, 2)
    assert seen == ["bad", "good"]
    assert await after.result(timeout=60) == "first, then more"
    assert await old.result(timeout=60) == "bad"
    assert (await old.run()).replayed_as == new.id


@pytest.mark.slow
async def test_later_dependent_waits_for_successor(runtime: aj.Runtime) -> None:
    old = await work.dispatch("bad")
    await fail_then_fix(runtime)
    new = await old.replay()
    assert await new.result(timeout=60) == "bad"
    assert await (await follow.options(after=old).dispatch("late")).result(timeout=60) == "late, then more"


@pytest.mark.slow
async def test_the_work_is_not_done_twice(runtime: aj.Runtime) -> None:
    async with runtime.batch("b") as batch:
        old = await batch.dispatch(work, "bad")
    await fail_then_fix(runtime)
    new = await old.replay()
    with pytest.raises(aj.DuplicateRun, match=f"run {new.id} has superseded it"):
        await runtime.runs.retry(old.id)
    await runtime.batches.retry(batch.id)
    assert (await ended(runtime, batch)).total == 1
    assert (await runtime.runs.counts()).states[aj.RunState.SUCCEEDED] == 1


async def test_rejects_dependency_cycles(runtime: aj.Runtime) -> None:
    first = work.envelope("one")
    second = work.envelope("two")
    after = {
        name: work.options(after=envelope.id).envelope(name) for name, envelope in (("one", second), ("two", first))
    }
    both = [after[name].model_copy(update={"id": envelope.id}) for name, envelope in (("one", first), ("two", second))]
    with pytest.raises(
        aj.InvalidOption, match=f"{first.id} after {second.id} after {first.id}|{second.id} after {first.id}"
    ):
        await runtime.dispatch_many(both)
    async with runtime.batch("outer") as outer, outer.batch("inner") as inner:
        for batch in (outer, inner):
            with pytest.raises(aj.InvalidOption, match=f"{batch.id} cannot finish before this run"):
                await inner.dispatch(work.options(after=batch), "good")
        await outer.dispatch(work.options(after=inner), "good")
    assert (await ended(runtime, outer)).state == "succeeded"


@pytest.mark.slow
async def test_canceled_batch_rejects_new_runs(runtime: aj.Runtime) -> None:
    async with runtime.batch("b") as batch:
        waiting = await batch.dispatch(work.options(delay=3600), "good")
        await batch.dispatch(linger)
        await becomes(lambda: _has_runs(runtime, "running"))
        await runtime.batches.cancel(batch.id)
        with pytest.raises(aj.RunStateConflict, match="was canceled and cannot accept more runs"):
            await batch.dispatch(work, "good")
    assert (await ended(runtime, batch)).state == "failed"
    await runtime.runs.retry(waiting.id)
    await runtime.runs.reschedule_many(state="scheduled")
    assert (await ended(runtime, batch)).done == 1


@pytest.mark.slow
async def test_batch_is_refilled_by_concurrent_dispatches(runtime: aj.Runtime) -> None:
    async with runtime.batch("b", then=then) as batch:
        keyed = [work.options(idempotency_key=f"k{n}") for n in range(20)]
        old_runs = [await batch.dispatch(job, "bad") for job in keyed]
        for old in old_runs:
            with pytest.raises(aj.RunFailed):
                await old.result(timeout=60)
        await fail_then_fix(runtime)
        new_runs = await asyncio.gather(*(batch.dispatch(job, "bad") for job in keyed))
    info = await ended(runtime, batch)
    assert (info.state, info.done, info.total) == ("succeeded", 20, 20)
    assert [(await old.run()).replayed_as for old in old_runs] == [new.id for new in new_runs]


# --- a batch finishes when no member can make progress ----------------------------------------------------------------


def callbacks(name: str) -> dict[str, aj.Envelope]:
    """Return callbacks that record when they run."""
    return {kind: call.envelope(f"{name}.{kind}") for kind in ("then", "catch", "finally_")}


@pytest.mark.slow
async def test_failed_chain_finishes_its_batch(runtime: aj.Runtime) -> None:
    async with runtime.batch("b", **callbacks("b")) as batch:
        last = await batch.dispatch(aj.chain(work.step("bad"), follow.step(), follow.step()))
    with pytest.raises(aj.RunFailed, match="of 'successors:work' was dead-lettered: ValueError: bad"):
        await last.result(timeout=60)
    info = await ended(runtime, batch)
    assert (info.state, info.failed, info.total, seen) == ("failed", 1, 3, ["b.catch", "b.finally_"])
    await fail_then_fix(runtime)
    await runtime.batches.retry(batch.id)
    assert (await ended(runtime, batch)).done == 3
    assert seen[2:] == ["b.then", "b.finally_"]
    assert await last.result(timeout=60) == "bad, then more, then more"


@pytest.mark.slow
async def test_dead_letter_fails_batches_that_depend_on_it(runtime: aj.Runtime) -> None:
    outside = await work.dispatch("bad")
    async with (
        runtime.batch("outer", **callbacks("outer")) as outer,
        outer.batch("inner", **callbacks("inner")) as inner,
    ):
        waiting = await inner.dispatch(follow.options(after=outside), "it")
    after = await follow.options(after=outer).dispatch("all")
    assert (await ended(runtime, outer)).state == "failed"
    assert seen == ["inner.catch", "inner.finally_", "outer.catch", "outer.finally_"]
    with pytest.raises(aj.RunFailed, match=f"depends on {outer.id}, which has failed") as failure:
        await after.result(timeout=60)
    assert failure.value.run_id == after.id
    await fail_then_fix(runtime)
    await outside.replay()
    assert await after.result(timeout=60) == "all, then more"
    assert await waiting.result(timeout=60) == "it, then more"
    assert seen[4:] == ["inner.then", "inner.finally_", "outer.then", "outer.finally_"]


@pytest.mark.slow
async def test_batch_does_not_finish_while_its_runs_are_retried(runtime: aj.Runtime) -> None:
    async with runtime.batch("b", **callbacks("b")) as batch:
        await batch.dispatch_many([work.envelope("bad") for _ in range(450)])  # The retry takes three transactions.
    await ended(runtime, batch)
    await fail_then_fix(runtime)
    await runtime.batches.retry(batch.id)
    assert (await ended(runtime, batch)).done == 450
    assert seen == ["b.catch", "b.finally_", "b.then", "b.finally_"]


@pytest.mark.slow
async def test_retry_restores_dependents_canceled_with_run(runtime: aj.Runtime) -> None:
    async with runtime.batch("b", **callbacks("b")) as batch:
        last = await batch.dispatch(aj.chain(work.options(delay=3600).step("first"), follow.step(), follow.step()))
    after = await follow.options(after=batch).dispatch("all")
    await runtime.batches.cancel(batch.id)
    assert (await after.run()).state == (await last.run()).state == "canceled"
    await runtime.batches.retry(batch.id)
    await runtime.runs.reschedule_many(state="scheduled")
    assert await last.result(timeout=60) == "first, then more, then more"
    assert await after.result(timeout=60) == "all, then more"
    assert seen[-2:] == ["b.then", "b.finally_"]
    assert "b.catch" not in seen


@pytest.mark.slow
async def test_replay_of_blocked_run_is_also_blocked(runtime: aj.Runtime) -> None:
    dead = await work.dispatch("bad")
    await becomes(lambda: _has_runs(runtime, "dead_lettered"))
    last = await aj.chain(work.options(after=dead).step("good"), follow.step()).dispatch()
    await last.cancel()
    replayed = await last.replay()
    assert (await replayed.run()).is_blocked
    await fail_then_fix(runtime)
    await dead.replay()
    assert await replayed.result(timeout=60) == await last.result(timeout=60) == "good, then more"


async def test_run_cannot_replace_its_own_dependency(runtime: aj.Runtime) -> None:
    keyed = work.options(idempotency_key="k")
    old = await keyed.dispatch("bad")
    await becomes(lambda: _has_runs(runtime, "dead_lettered"))
    between = await follow.options(after=old).dispatch("it")
    with pytest.raises(aj.InvalidOption, match=f"a dependent of run {old.id}, which this run would replace"):
        await work.options(idempotency_key="k", after=between).dispatch("bad")


# --- unique runs ------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_a_unique_run_counts_in_each_batch_that_it_was_added_to(runtime: aj.Runtime) -> None:
    await runtime.queues.pause("default")
    async with runtime.batch("a", then=then) as a, runtime.batch("b", then=then) as b:
        runs = [await batch.dispatch(once, "one", text) for batch, text in ((a, "old"), (b, "new"))]
        runs.append(await once.dispatch("one", "newest"))
    assert len({run.id for run in runs}) == 1
    assert [(await batch.progress()).total for batch in (a, b)] == [1, 1]
    await runtime.queues.resume("default")
    for batch in (a, b):
        info = await ended(runtime, batch)
        assert (info.state, info.done, info.total) == ("succeeded", 1, 1)
    assert seen == ["newest", "newest"]


@pytest.mark.slow
async def test_unique_chain_link_uses_merged_payload_for_its_key(runtime: aj.Runtime) -> None:
    chains = [aj.chain(work.step(name), once.step(text="same")) for name in ("cat", "dog", "cat")]
    runs = [await chain.dispatch() for chain in chains]
    assert [await run.result(timeout=60) for run in runs] == ["same"] * 3
    performed = await runtime.runs.list(job="successors:once", state="succeeded")  # The two cats may be merged.
    assert {run.payload["name"] for run in performed} == {"cat", "dog"}


@pytest.mark.slow
async def test_unique_chain_link_includes_parameter_defaults(runtime: aj.Runtime) -> None:
    chains = [await aj.chain(work.step("cat"), resize.step()).dispatch() for _ in range(2)]
    await asyncio.gather(*(run.result(timeout=60) for run in chains))
    wide = await aj.chain(work.step("cat"), resize.step(width=1200)).dispatch()
    assert await wide.result(timeout=60) == "cat at 1200"


@pytest.mark.slow
async def test_blocked_unique_run_does_not_hold_its_key(runtime: aj.Runtime) -> None:
    dead = await work.dispatch("bad")
    waiting = await once.options(after=dead).dispatch("one", "late")
    assert await (await once.dispatch("one", "early")).result(timeout=60) == "early"
    await fail_then_fix(runtime)
    await runtime.queues.pause("default")
    duplicate = await once.dispatch("one", "duplicate")
    await dead.replay()
    await runtime.queues.resume("default")
    # If a duplicate is still waiting when the run becomes due, it takes over the payload and the work.
    assert await waiting.result(timeout=60) == "late"
    assert await duplicate.result(timeout=60) in ("duplicate", "late")


@pytest.mark.slow
async def test_callbacks_are_never_merged(runtime: aj.Runtime) -> None:
    async with runtime.batch("a", then=once.envelope("one", "then"), finally_=once.envelope("one", "finally")) as a:
        await once.dispatch("one", "other")
    async with runtime.batch("b", then=[once.envelope("one", "then"), call.envelope("more")]) as b:
        pass
    for batch in (a, b):
        assert (await ended(runtime, batch)).state == "succeeded"
    assert (await runtime.runs.counts(job="successors:once")).states[aj.RunState.SUCCEEDED] == 4
    assert seen == ["more"]


# --- batch names and keys ---------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_same_batch_name_and_key_are_distinct_per_tenant(runtime: aj.Runtime) -> None:
    async def fill(owner: str) -> str:
        with aj.tenant(owner):
            async with runtime.batch("import", key="monday", then=then) as batch:
                await batch.dispatch(work, owner)
                await asyncio.sleep(0)
                await batch.dispatch(work, owner)
        await ended(runtime, batch)
        return batch.id

    assert len(set(await asyncio.gather(fill("acme"), fill("globex")))) == 2
    assert sorted(seen) == ["acme", "acme", "globex", "globex"]
    assert {info.tenant for info in await runtime.batches.list(name="import")} == {"acme", "globex"}


@pytest.mark.slow
async def test_retry_reuses_batches_of_previous_attempt(runtime: aj.Runtime) -> None:
    run = await load.dispatch(2)
    ids = await run.result(timeout=60)
    assert len(ids) == 2
    for batch_id in ids:
        assert (await ended(runtime, aj.types.Batch(batch_id, runtime))).total == 3
    assert sorted(seen) == sorted(["0-0", "0-1", "0-2", "1-0", "1-1", "1-2"])
    assert len(await runtime.batches.list(name="pages")) == 2


@pytest.mark.slow
async def test_results_come_in_the_order_of_dispatch(runtime: aj.Runtime) -> None:
    names = [f"{n}" for n in range(20)]
    async with runtime.batch("b") as batch:
        await batch.dispatch_many([work.envelope(name) for name in names[:10]])
        for name in names[10:]:
            await batch.dispatch(work, name)
    await ended(runtime, batch)
    assert [run.result async for run in batch.runs("succeeded")] == names


@pytest.mark.slow
async def test_retry_can_skip_completed_work(runtime: aj.Runtime) -> None:
    ids = await (await load_rest.dispatch()).result(timeout=60)
    assert len(ids) == 2
    for batch_id in ids:
        await ended(runtime, aj.types.Batch(batch_id, runtime))
    assert sorted(seen) == ["x done", "y done"]


async def test_a_policy_protects_the_batches_of_a_tenant(url: str) -> None:
    class OwnTenant:
        def allows(self, access: aj.types.Access) -> bool:
            return access.tenant == access.caller

    seen.clear()
    async with aj.Runtime(store=url, jobs=[work, then], policy=OwnTenant(), grace=1) as runtime:
        with aj.tenant("acme"):
            async with runtime.batch("b", then=then) as batch:
                await batch.dispatch(work, "good")
                with aj.tenant("globex"):
                    for denied in (
                        batch.dispatch(work, "good"),
                        work.options(after=batch).dispatch("good"),
                        batch.progress(),
                    ):
                        with pytest.raises(aj.errors.PolicyDenied):
                            await denied
                    assert await runtime.batches.list() == []
            assert (await ended(runtime, batch)).state == "succeeded"
    assert seen == ["good"]


@pytest.mark.slow
async def test_read_only_caller_cannot_modify_batch(url: str) -> None:
    class ReadOnly:
        def allows(self, access: aj.types.Access) -> bool:
            return access.caller is None or access.action == "read"

    async with aj.Runtime(store=url, jobs=[work], policy=ReadOnly()) as runtime, runtime.batch("b") as batch:
        with aj.tenant("support"):
            assert (await runtime.batches.get(batch.id)).state == "open"
            for change in (runtime.batches.seal, runtime.batches.cancel, runtime.batches.retry):
                with pytest.raises(aj.errors.PolicyDenied):
                    await change(batch.id)
        assert (await runtime.batches.get(batch.id)).state == "open"


@pytest.mark.slow
async def test_retry_dispatches_nothing_twice(runtime: aj.Runtime) -> None:
    run = await load_plain.dispatch()
    ids = await run.result(timeout=60)
    [batch] = await runtime.batches.list(name="pages")
    info = await ended(runtime, aj.types.Batch(batch.id, runtime))
    assert (info.done, info.total) == (5, 5)
    assert len(set(ids)) == 4
    assert (await runtime.runs.get(ids[-1])).result == "first, then more"
    assert sorted(name for name in seen if name in ("same", "many")) == ["many", "same", "same"]


@pytest.mark.slow
async def test_concurrent_replays_do_the_work_once(runtime: aj.Runtime) -> None:
    await runtime.dispatch_many([work.envelope("bad") for _ in range(60)])
    await becomes(lambda: _has_count(runtime, "dead_lettered", 60))
    await fail_then_fix(runtime)
    both = await asyncio.gather(*(runtime.runs.replay_many(job="successors:work") for _ in range(2)))
    assert sum(result.done for result in both) == 60
    await becomes(lambda: _has_count(runtime, "succeeded", 60))
    assert (await runtime.runs.retry_many(job="successors:work")).done == 0


async def _has_count(runtime: aj.Runtime, state: str, count: int) -> bool:
    return (await runtime.runs.counts()).states[aj.RunState(state)] == count


@pytest.mark.slow
async def test_a_chain_with_a_key_is_dispatched_once(runtime: aj.Runtime) -> None:
    chains = [aj.chain(work.options(idempotency_key="k").step("a"), follow.step(), follow.step()) for _ in range(2)]
    runs = [await chain.dispatch() for chain in chains]
    assert [await run.result(timeout=60) for run in runs] == ["a, then more, then more"] * 2
    assert (await runtime.runs.counts()).states[aj.RunState.SUCCEEDED] == 3


@pytest.mark.slow
async def test_a_canceled_run_keeps_its_attempts(runtime: aj.Runtime) -> None:
    run = await load.options(delay=3600).dispatch(0)
    await run.cancel()
    assert (await runtime.runs.retry(run.id)).max_attempts == 2
    await runtime.runs.reschedule_many(state="scheduled")
    assert await run.result(timeout=60) == []


@pytest.mark.slow
async def test_batch_canceled_while_open_can_be_refilled(runtime: aj.Runtime) -> None:
    with suppress(LookupError):
        async with runtime.batch("b", key="k", then=then) as batch:
            await batch.dispatch(work, "one")
            raise LookupError
    await runtime.batches.cancel(batch.id)
    await runtime.batches.retry(batch.id)
    assert (await batch.progress()).state == "open"
    async with runtime.batch("b", key="k", then=then) as batch:
        await batch.dispatch(work, "two")
    assert (await ended(runtime, batch)).done == 2
    assert seen == ["one", "two"]


@pytest.mark.slow
async def test_abandoned_batch_can_be_sealed(runtime: aj.Runtime) -> None:
    with suppress(LookupError):
        async with runtime.batch("b", then=then) as batch:
            await batch.dispatch(work, "one")
            raise LookupError
    await runtime.batches.seal(batch.id)
    assert (await ended(runtime, batch)).state == "succeeded"


@pytest.mark.slow
async def test_concurrent_dispatches_cannot_create_cycle_between_batches(runtime: aj.Runtime) -> None:
    async with runtime.batch("one") as first, runtime.batch("other") as second:
        both = first.dispatch(work.options(after=second), "a"), second.dispatch(work.options(after=first), "b")
        results = await asyncio.gather(*both, return_exceptions=True)
    assert aj.InvalidOption in map(type, results)
    assert [(await ended(runtime, batch)).state for batch in (first, second)] == ["succeeded"] * 2


@pytest.mark.slow_variants
@pytest.mark.parametrize("action", ["cancel", "delete", "expire"])
async def test_running_run_is_retried_if_its_duplicate_is_withdrawn(
    every_url: str, clock: aj.VirtualClock, action: str
) -> None:
    @aj.job("withdrawn:index", retry=aj.Retry(2, aj.Fixed(5)), unique=aj.Unique(while_="queued"))
    async def index(ctx: aj.JobContext) -> None:
        if ctx.attempt == 1:
            await clock.sleep(120)
            raise ConnectionError

    @aj.job("withdrawn:notify")
    async def notify() -> None: ...

    async with aj.Runtime(store=every_url, jobs=[index, notify], clock=clock) as runtime:
        async with runtime.batch("index") as batch:
            original = await batch.dispatch(index)
        dependent = await notify.options(after=[original]).dispatch()
        await clock.settle()
        await runtime.queues.pause("default")
        duplicate = await index.options(expires_in=10).dispatch()
        if action != "expire":
            await getattr(runtime.runs, action)(duplicate.id)
        await clock.advance(100)
        await runtime.queues.resume("default")
        await clock.advance(60)
        outcomes = await original.run(), await dependent.run(), await runtime.batches.get(batch.id)
        assert [outcome.state.value for outcome in outcomes] == ["succeeded"] * 3


@pytest.mark.slow_variants
@pytest.mark.parametrize("ending", ["succeeds", "fails late", "fails early"])
async def test_dependents_of_a_started_run_ignore_its_duplicate(
    every_url: str, clock: aj.VirtualClock, ending: str
) -> None:
    @aj.job("site:build", retry=aj.Retry(1), unique=aj.Unique(["site"], while_="queued"))
    async def build(seconds: int, fails: bool, site: int = 1) -> None:
        await clock.sleep(seconds)
        if fails:
            raise ConnectionError

    async with aj.Runtime(store=every_url, jobs=[build, follow], clock=clock) as runtime:
        async with runtime.batch("site") as batch:
            original = await batch.dispatch(build, 0 if ending == "fails early" else 10, ending != "succeeds")
        dependent = await follow.options(after=[original]).dispatch("site")
        await clock.advance(1)
        await build.options(delay=3600 if ending == "succeeds" else 1).dispatch(0, False)
        await clock.advance(20)
        outcomes = await original.run(), await dependent.run(), await runtime.batches.get(batch.id)
        expected = ["succeeded"] * 3 if ending == "succeeds" else ["dead_lettered", "scheduled", "failed"]
        assert [outcome.state.value for outcome in outcomes] == expected


@aj.job("successors:remind", unique=aj.Unique())
async def remind(ctx: aj.DurableContext) -> None:
    await ctx.sleep("until due", 5000)


async def test_dispatch_does_not_join_a_canceled_sleeping_run(url: str, clock: aj.VirtualClock) -> None:
    async with aj.Runtime(store=url, jobs=[remind], clock=clock) as runtime:
        old = await remind.dispatch()
        await clock.settle()
        await runtime.queues.pause("default")
        await old.cancel()
        await runtime.runs.reschedule_many(job=remind.name)
        assert not (await remind.dispatch()).existing


async def test_tick_that_cancels_a_unique_run_creates_another(url: str, clock: aj.VirtualClock) -> None:
    schedule = aj.Schedule("reminders", job=remind, every=10, overlap="cancel_running")
    async with aj.Runtime(store=url, jobs=[remind], schedules=[schedule], clock=clock) as runtime:
        await clock.advance(40)
        assert len(await runtime.runs.list()) == 4


async def test_batch_retry_restores_only_the_dependents_canceled_with_it(runtime: aj.Runtime) -> None:
    async with runtime.batch("import") as batch:
        await batch.dispatch(call.options(delay=3600), "member")
    dependent = call.options(after=[batch.id])
    earlier = await runtime.dispatch(dependent, "earlier")
    cascaded = await runtime.dispatch(dependent, "cascaded")
    await runtime.runs.cancel(earlier.id, reason=f"{batch.id} takes too long")
    await runtime.batches.cancel(batch.id)
    later = await runtime.dispatch(dependent, "later")
    await runtime.runs.cancel(later.id, reason=f"not needed without {batch.id}")
    await runtime.batches.retry(batch.id)
    assert [(await runtime.runs.get(run.id)).is_blocked for run in (earlier, cascaded, later)] == [False, True, False]
