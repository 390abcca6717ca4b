"""A retry recovers a durable run and its failed children, and a replay never repeats their work."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._admin import bulk
from actorjobs.testing.harness import JobHarness
from tests.features.durable.effects import ONCE, done
from tests.support.waiting import until

down: set[str] = set()


async def book(item: str) -> None:
    if item in down:
        raise ConnectionError(item)
    done.append(item)


@aj.job("family:child", retry=ONCE)
async def child(item: str) -> None:
    await book(item)


@aj.job("family:parent", retry=ONCE)
async def parent(ctx: aj.DurableContext) -> None:
    with suppress(aj.RunFailed):
        await ctx.wait_for(await ctx.dispatch("optional", child, "optional"))
    children = [await ctx.dispatch(item, child, item) for item in "ab"]
    await ctx.gather(*(ctx.wait_for(run) for run in children))


@aj.job("family:root", retry=ONCE)
async def root(ctx: aj.DurableContext) -> None:
    await ctx.wait_for(await ctx.dispatch("parent", parent))


@aj.job("family:single", retry=ONCE)
async def single(ctx: aj.DurableContext, item: str) -> None:
    await ctx.step("book", book, item)


@pytest.fixture(autouse=True)
def _end_outages() -> None:
    down.clear()


@pytest.fixture
async def harness(every_url: str) -> AsyncIterator[JobHarness]:
    """Yield a harness after an outage that has dead-lettered three generations."""
    down.update(["optional", "a", "b"])
    async with JobHarness(child, parent, root, single, store=every_url) as harness:
        await root.options(idempotency_key="7").dispatch()
        await harness.advance(5)
        down.clear()
        yield harness


async def test_retry_includes_only_the_children_that_ended_the_run(harness: JobHarness) -> None:
    runs = harness.runtime.runs
    [run] = await runs.list(job=root.name)
    assert "`runs retry`" in str((await runs.explain(run.id)).reasons)
    await runs.retry(run.id)
    await harness.advance(5)
    assert ((await runs.get(run.id)).state, sorted(done)) == ("succeeded", ["a", "b"])


@pytest.mark.slow_variants
@pytest.mark.parametrize("size", [1, 2, 200])
async def test_bulk_retry_needs_one_pass(harness: JobHarness, monkeypatch: pytest.MonkeyPatch, size: int) -> None:
    monkeypatch.setattr(bulk, "GROUP_SIZE", size)
    runs = harness.runtime.runs
    assert (await runs.retry_many(everything=True, dry_run=True)).matched == 5
    result = await runs.retry_many(everything=True)
    assert (result.matched, result.done, result.skipped) == (5, 4, 0)
    [(skipped_id, _)] = result.failed
    await harness.advance(5)
    assert [run.id for run in await runs.list() if run.state != "succeeded"] == [skipped_id]
    assert sorted(done) == ["a", "b"]


@pytest.mark.slow
async def test_only_force_recovers_a_child_that_its_parent_continued_without(harness: JobHarness) -> None:
    runs = harness.runtime.runs
    [run] = await runs.list(job=parent.name)
    criteria: dict[str, Any] = {"parent": run.id, "payload": {"item": "optional"}}
    assert (await runs.replay_many(**criteria)).done == 0
    assert (await runs.retry_many(**criteria)).done == 0
    assert (await runs.retry_many(**criteria, force=True)).done == 1
    await harness.advance(5)
    assert done == ["optional"]


async def test_included_children_count_in_the_result_and_toward_the_rate(harness: JobHarness) -> None:
    runs = harness.runtime.runs
    down.update(["a", "b"])
    for _ in range(2):
        await root.dispatch()
    await harness.advance(5)
    assert (await runs.retry_many(job=root.name, dry_run=True)).matched == 12
    assert (await runs.retry_many(job=root.name, limit=2, dry_run=True)).matched == 2

    down.clear()
    progress: list[int] = []
    task = asyncio.create_task(runs.retry_many(job=root.name, rate=8, on_progress=lambda n, _: progress.append(n)))
    await until(lambda: progress)
    await harness.advance(0.4)
    assert progress == [4]
    while not task.done():
        await harness.advance(0.5)
    assert (progress, task.result().matched, task.result().done) == ([4, 8, 12], 12, 12)


@pytest.mark.slow
async def test_family_that_exceeds_the_rate_is_retried_from_the_bottom(harness: JobHarness) -> None:
    task = asyncio.create_task(harness.runtime.runs.retry_many(job=root.name, rate=1))
    await until(lambda: done)
    await harness.advance(0.5)
    assert len(done) == 1
    while not task.done():
        await harness.advance(1)
    await harness.advance(5)
    assert (task.result().matched, task.result().done, sorted(done)) == (4, 4, ["a", "b"])
    assert len(await harness.runtime.runs.list(state="succeeded")) == 4


@pytest.mark.slow
@pytest.mark.parametrize(("is_chained", "expected"), [(False, ["b"]), (True, ["b", "a"])])
async def test_error_after_a_fallback_revives_the_child_only_if_it_is_chained(
    every_url: str, is_chained: bool, expected: list[str]
) -> None:
    @aj.job("family:fallback", retry=ONCE)
    async def fallback(ctx: aj.DurableContext) -> None:
        try:
            await ctx.wait_for(await ctx.dispatch("first", child, "a"))
        except aj.RunFailed as error:
            await ctx.step("second", book, "b")
            if "bug" in down:
                raise KeyError from (error if is_chained else None)

    down.update(["a", "bug"])
    async with JobHarness(child, fallback, store=every_url) as harness:
        run = await fallback.dispatch()
        await harness.advance(5)
        down.clear()
        await harness.runtime.runs.retry_many(everything=True)
        await harness.advance(5)
        assert ((await run.run()).state, done) == ("succeeded", expected)


@pytest.mark.slow
@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("children", [False, True])
async def test_bulk_retry_revives_a_child_of_a_canceled_parent_only_with_that_parent(
    every_url: str, force: bool, children: bool
) -> None:
    @aj.job("family:patient")
    async def patient(ctx: aj.DurableContext) -> None:
        await ctx.wait_for(await ctx.dispatch("charge", child.options(delay=10), "a"))

    down.add("a")
    async with JobHarness(child, patient, store=every_url) as harness:
        runs = harness.runtime.runs
        run = await patient.dispatch()
        await harness.advance(1)
        await runs.cancel(run.id, force=force, children=children)
        await harness.advance(20)
        down.clear()
        await runs.retry_many(state="canceled" if children else "dead_lettered")
        await harness.advance(5)
        assert ((await run.run()).state, done) == (("succeeded", ["a"]) if children else ("canceled", []))


async def test_bulk_retry_refuses_a_parent_whose_child_has_a_duplicate(every_url: str) -> None:
    unique = child.options(unique=aj.Unique())

    @aj.job("family:unique")
    async def with_unique_child(ctx: aj.DurableContext) -> None:
        await ctx.wait_for(await ctx.dispatch("charge", unique, "a"))

    down.add("a")
    async with JobHarness(child, with_unique_child, store=every_url) as harness:
        run = await with_unique_child.dispatch()
        await harness.advance(5)
        await unique.options(delay=60).dispatch("a")
        with pytest.raises(aj.DuplicateRun):
            await harness.runtime.runs.retry(run.id)
        result = await harness.runtime.runs.retry_many(job=with_unique_child.name)
    assert (result.done, [run_id for run_id, _ in result.failed]) == (0, [run.id])


async def test_parent_stays_failed_if_the_policy_denies_a_child(every_url: str) -> None:
    class DenyItemB:
        def allows(self, access: aj.Access) -> bool:
            return access.action != "retry" or access.run is None or access.run.payload != {"item": "b"}

    down.update(["a", "b"])
    async with JobHarness(child, parent, store=every_url, policy=DenyItemB()) as harness:
        runs = harness.runtime.runs
        run = await parent.dispatch()
        await harness.advance(5)
        with pytest.raises(aj.RunStateConflict, match="would only repeat"):
            await runs.retry(run.id)
        assert (await runs.retry_many(job=parent.name)).done == 0
        assert len(await runs.list(state="dead_lettered")) == 3


async def test_skip_survives_a_new_generation(every_url: str) -> None:
    @aj.job("family:endless")
    async def endless(ctx: aj.DurableContext, is_first: bool) -> None:
        if is_first:
            with suppress(aj.RunFailed):
                await ctx.wait_for(await ctx.dispatch("charge", child, "a"))
            raise aj.ContinueAsNew(is_first=False)

    down.add("a")
    async with JobHarness(child, endless, store=every_url) as harness:
        await endless.dispatch(is_first=True)
        await harness.advance(5)
        result = await harness.runtime.runs.retry_many(everything=True)
    assert (result.done, len(result.failed)) == (0, 1)


@pytest.mark.slow
async def test_no_new_run_repeats_completed_steps(harness: JobHarness) -> None:
    runs = harness.runtime.runs
    [run] = await runs.list(job=root.name)
    for action in (runs.replay(run.id), root.options(idempotency_key="7", on_failed_key="new").dispatch()):
        with pytest.raises(aj.RunStateConflict, match="cannot be repeated"):
            await action
    assert len((await runs.replay_many(everything=True)).failed) == 3
    await runs.retry(run.id)
    await harness.advance(5)
    assert ((await runs.get(run.id)).state, sorted(done)) == ("succeeded", ["a", "b"])


@pytest.mark.slow
async def test_run_that_failed_in_its_first_step_can_be_corrected(harness: JobHarness) -> None:
    down.add("typo")
    run = await single.dispatch("typo")
    await harness.advance(5)
    await harness.runtime.runs.replay(run.id, payload={"item": "corrected"})
    await harness.advance(5)
    assert done == ["corrected"]
