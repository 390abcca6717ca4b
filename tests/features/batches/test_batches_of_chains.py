"""The results of a batch that contains chains."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import actorjobs as aj
from actorjobs._jobs.dispatch import batch as batch_module
from tests.conftest import MakeRuntime
from tests.features.batches.test_batches import ended
from tests.support.waiting import TIMEOUT_SECONDS

ONCE = aj.Retry(attempts=1)
broken: set[str] = set()


@pytest.fixture(autouse=True)
def _reset() -> None:
    broken.clear()


@aj.job("chains:download", retry=ONCE)
async def download(part: int) -> int:
    if "download" in broken:
        raise ConnectionError
    return part


@aj.job("chains:load", retry=ONCE)
async def load(file: int) -> int:
    if "load" in broken:
        raise ConnectionError
    return file * 10


async def list_results(batch: aj.types.Batch) -> list[Any]:
    return [run.result async for run in batch.runs("succeeded")]


async def test_only_the_last_link_is_a_result(every_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch_module, "PAGE_SIZE", 2)
    async with aj.Runtime(jobs=[download, load], store=every_url) as runtime:
        async with runtime.batch("import") as batch:
            await batch.dispatch(aj.chain(download.step(1), load.step(), load.step()))
            await asyncio.to_thread(batch.dispatch_sync, aj.chain(download.step(2), load.step(3)))
            await batch.dispatch(aj.chain(download.step(4)))
            plain = await batch.dispatch(download, 5)
            await batch.dispatch(load.options(after=plain), 6)
        assert (await ended(runtime, batch)).done == 8
        assert await list_results(batch) == [100, 30, 4, 5, 60]
        assert len([run async for run in batch.runs()]) == 8


async def test_results_include_inner_batches(every_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch_module, "PAGE_SIZE", 1)
    shared = download.options(idempotency_key="shared")
    async with aj.Runtime(jobs=[download, load], store=every_url) as runtime:
        async with runtime.batch("import") as batch:
            async with batch.batch("east", then=download.envelope(99)) as east:
                await east.dispatch(aj.chain(download.step(2), load.step()))
                await east.dispatch(shared, 3)
                async with batch.batch("west") as west:
                    await west.dispatch_many([download.envelope(5), shared.envelope(3)])
                async with east.batch("city") as city:
                    await city.dispatch(download, 4)
            await batch.dispatch(download, 1)
        await ended(runtime, batch)
        assert await list_results(batch) == [1, 20, 3, 4, 5]
        assert await list_results(west) == [5, 3]
        assert len([run async for run in batch.runs()]) == 6
        assert [run async for run in batch.runs("dead_lettered")] == []


@pytest.mark.slow
@pytest.mark.parametrize("link", ["download", "load"])
@pytest.mark.parametrize("remedy", ["retry", "replay", "dispatch"])
async def test_failed_chain_has_no_result_until_it_recovers(make_runtime: MakeRuntime, link: str, remedy: str) -> None:
    broken.add(link)
    jobs = {"download": download.options(idempotency_key="first"), "load": load.options(idempotency_key="last")}
    async with make_runtime(download, load) as runtime:
        async with runtime.batch("import") as batch:
            await batch.dispatch(aj.chain(jobs["download"].step(1), jobs["load"].step(1)))
        await ended(runtime, batch)
        assert await list_results(batch) == []
        [failed] = [run async for run in batch.runs("dead_lettered")]
        broken.clear()
        if remedy == "dispatch":
            await jobs[link].dispatch(1)
        else:
            await getattr(runtime.runs, remedy)(failed.id)
        assert (await ended(runtime, batch)).state == "succeeded"
        assert await list_results(batch) == [10]


@pytest.mark.slow
async def test_existing_run_takes_the_role_of_its_duplicate(make_runtime: MakeRuntime) -> None:
    keyed = download.options(idempotency_key="shared")
    other = download.options(idempotency_key="other")
    async with make_runtime(download, load) as runtime:
        await other.dispatch(2)
        async with runtime.batch("chains") as chains:
            await chains.dispatch(aj.chain(keyed.step(1), load.step()))
            await chains.dispatch(aj.chain(other.step(2), load.step()))
        async with runtime.batch("downloads") as downloads:
            await downloads.dispatch(keyed, 1)
        await ended(runtime, chains)
        await ended(runtime, downloads)
        assert await list_results(chains) == [10, 20]
        assert await list_results(downloads) == [1]


@pytest.mark.slow
async def test_link_stays_intermediate_when_another_dispatch_does_its_work(make_runtime: MakeRuntime) -> None:
    latest = download.options(unique=aj.Unique(on_conflict="replace"))
    unique = load.options(unique=aj.Unique())
    runtime = make_runtime(download, load)
    async with runtime.client():
        duplicate = await unique.options(delay=3600).dispatch(2)
        async with runtime.batch("import") as batch:
            await batch.dispatch(aj.chain(latest.step(1), load.step()))
            await batch.dispatch(aj.chain(download.step(2), unique.step(), load.step()))
        assert (await latest.dispatch(1)).existing
        [link] = [run for run in await runtime.runs.list(batch=batch.id, job="chains:load") if run.uniqueness_config]
    async with runtime:
        await runtime.runs.wait(link.id, timeout=TIMEOUT_SECONDS)
        await runtime.runs.reschedule(duplicate.id, link.inserted_at)
        await ended(runtime, batch)
        assert await list_results(batch) == [10, 200]


async def test_links_keep_their_own_and_default_tags(make_runtime: MakeRuntime) -> None:
    tags = tuple(map(str, range(20)))
    async with make_runtime(download, load, defaults=aj.JobDefaults(tags=["shop"])).client() as runtime:
        async with runtime.batch("import") as batch:
            await batch.dispatch(aj.chain(download.step(1), load.options(tags=tags).step(), load.step()))
        expected = [("shop",), tags, ("shop",)]
        assert sorted([run.tags async for run in batch.runs()]) == sorted(expected)


@pytest.mark.slow
async def test_bulk_replay_keeps_the_role_of_each_link(every_url: str) -> None:
    broken.add("download")
    async with aj.Runtime(jobs=[download, load], store=every_url) as runtime:
        async with runtime.batch("import") as batch:
            for part in range(1, 6):
                await batch.dispatch(aj.chain(download.step(part), load.step()))
                await batch.dispatch(download, part)
        await ended(runtime, batch)
        broken.clear()
        await runtime.runs.replay_many(batch=batch.id, state="dead_lettered")
        await ended(runtime, batch)
        assert sorted(await list_results(batch)) == [1, 2, 3, 4, 5, 10, 20, 30, 40, 50]
