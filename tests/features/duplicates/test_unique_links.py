"""A run with dependencies waits for a unique duplicate that has started, instead of joining it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
from sqlalchemy import delete, select, update

import actorjobs as aj
from actorjobs._store.schema.tables import runs, waits
from actorjobs._store.transitions import unblock
from actorjobs.testing.harness import JobHarness

shop: dict[str, Any] = {}


@aj.job("links:write")
async def write() -> None:
    shop["price"] = "new"


@aj.job("links:rebuild", unique=aj.Unique())
async def rebuild(ctx: aj.DurableContext) -> str:
    async def read() -> str:
        return str(shop["price"])

    price = await ctx.step("read", read)
    if price == "old":
        await ctx.sleep("index", 60)
        if shop.get("awaits"):
            await ctx.wait_for(rebuild.handle(shop["awaits"]))
        if shop.get("fails"):
            raise aj.Fail("The index is corrupt.")
    return price


@aj.job("links:flaky", unique=aj.Unique(), retries=1, retry_delay=60)
async def flaky(ctx: aj.JobContext) -> None:
    if ctx.attempt == 1:
        raise ConnectionError


@pytest.fixture
async def harness(every_url: str) -> AsyncIterator[JobHarness]:
    shop.clear()
    shop["price"] = "old"
    async with JobHarness(write, rebuild, flaky, store=every_url) as harness:
        yield harness


async def explain(harness: JobHarness, run_id: str) -> str:
    return " ".join((await harness.runtime.runs.explain(run_id)).reasons)


async def start(harness: JobHarness, job: Any, links: int = 1) -> list[aj.RunHandle[Any]]:
    """Return a run that has started, followed by its duplicates with dependencies."""
    handles = [await job.dispatch()]
    await harness.drain()
    handles += [await aj.chain(write.step(), job.step()).dispatch() for _ in range(links)]
    await harness.advance(1)
    return handles


@pytest.mark.slow_variants
@pytest.mark.parametrize("ending", ["success", "dead letter", "cancel", "delete"])
async def test_links_start_however_the_duplicate_ends(harness: JobHarness, ending: str) -> None:
    duplicate, *links = await start(harness, rebuild, links=2)
    for link in links:
        assert (await link.run()).is_blocked
        assert f"waiting for run {duplicate.id} to finish" in await explain(harness, link.id)
        assert "deadlocked" not in await explain(harness, link.id)
    shop["fails"] = ending == "dead letter"
    if ending in ("cancel", "delete"):
        await getattr(harness.runtime.runs, ending)(duplicate.id)
    await harness.advance(60)
    assert [await link.result(timeout=0) for link in links] == ["new", "new"]
    assert sorted([(await link.run()).state for link in links]) == ["canceled", "succeeded"]
    async with harness.runtime.store.engine.connect() as connection:
        assert not (await connection.execute(select(waits))).all()


async def test_end_of_a_retrying_duplicate_needs_no_sweep(harness: JobHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    _, link = await start(harness, flaky)
    assert (await link.run()).is_blocked
    # Waiting runs must not fill the sweep's page.
    async with harness.runtime.store.engine.connect() as connection:
        assert not (await connection.execute(unblock._RESOLVED, {"namespace": "default"})).all()
    monkeypatch.setattr(unblock.DependencyStore, "_find_missed", lambda *_: ((), ()))
    await harness.advance(60)
    assert (await link.run()).attempt == 1


@pytest.mark.slow_variants
@pytest.mark.parametrize("case", ["throttle", "not started", "other tenant"])
async def test_link_does_not_wait_needlessly(harness: JobHarness, case: str) -> None:
    rule = aj.Unique(period=366 * 86400) if case == "throttle" else None
    options: dict[str, Any] = {"not started": {"delay": 30}, "other tenant": {"tenant": "acme"}}.get(case, {})
    other = await flaky.options(unique=rule, **options).dispatch()
    await harness.drain()
    link = await flaky.options(unique=rule, after=await write.dispatch()).dispatch()
    await harness.advance(1)
    run = await link.run()
    assert (run.replayed_as, run.attempt) == ((None, 1) if case == "other tenant" else (other.id, 0))


async def test_duplicate_that_waits_for_the_link_is_explained(harness: JobHarness) -> None:
    _, link = await start(harness, rebuild)
    shop["awaits"] = link.id
    await harness.advance(60)
    assert "they are deadlocked" in await explain(harness, link.id)


@pytest.mark.parametrize("has_waited", [False, True])
async def test_busy_key_does_not_starve_a_link(harness: JobHarness, has_waited: bool) -> None:
    first, link = await start(harness, flaky)
    second = await flaky.options(unique=False, delay=600).dispatch()
    digest = (await first.run()).unique_digest
    async with harness.runtime.store.engine.begin() as tx:  # The next run starts before the link is checked.
        await tx.execute(update(runs).where(runs.c.id == first.id).values(unique_digest=None))
        started = {"state": "running", "attempt": 1, "unique_digest": digest}
        await tx.execute(update(runs).where(runs.c.id == second.id).values(**started))
        if not has_waited:
            await tx.execute(delete(waits))
    await harness.runtime.store.dependencies.sweep()
    assert (await link.run()).replayed_as == (second.id if has_waited else None)
