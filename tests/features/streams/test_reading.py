"""Streams are read live, resumed, protected, and deleted like the rest of their run."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from sqlalchemy import text

import actorjobs as aj
from actorjobs._store.streams import StreamStore
from tests.conftest import MakeRuntime
from tests.features.streams.jobs import plain, read, say


async def stored(runtime: aj.Runtime) -> list[str]:
    async with runtime.store.engine.connect() as connection:
        return list(await connection.scalars(text("SELECT value FROM actorjobs_streams")))


async def test_live_late_and_reconnecting_readers(every_url: str) -> None:
    is_read = asyncio.Event()

    @aj.job("streams:live")
    async def live(ctx: aj.JobContext) -> None:
        for number in range(200):
            await ctx.write_stream(number)
            await is_read.wait()

    async with aj.Runtime(store=every_url, jobs=[live]):
        run = await live.dispatch()
        values: list[int] = []
        async for entry in run.read_stream():
            values.append(entry.value)
            is_read.set()
        assert values == list(range(200))
        assert await read(run, "") == "".join(map(str, values))
        assert [await read(run, after) for after in (198, "199", 200, 10**30)] == ["198199", "199", "", ""]
        for after in (-1, "x", "-1", "²", "9" * 5000, 1.5, True):
            with pytest.raises(aj.InvalidOption, match="after"):
                run.read_stream(after=after)


@pytest.mark.slow
async def test_a_thousand_readers_share_paged_polls(every_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._model.streams.SEGMENT_BYTES", 0)
    poll = StreamStore.poll
    sizes: list[int] = []

    async def count(store: StreamStore, readers: Any) -> Any:
        sizes.append(len(readers))
        return await poll(store, readers)

    monkeypatch.setattr(StreamStore, "poll", count)
    async with aj.Runtime(store=every_url, jobs=[say]):
        runs = await asyncio.gather(*(say.dispatch([*"abcdefghi", number]) for number in range(100)))
        await asyncio.gather(*(run.result(100) for run in runs))
        texts = await asyncio.gather(*(read(run, after) for after in range(10) for run in runs))
    assert texts == [f"abcdefghi{number}"[after:] for after in range(10) for number in range(100)]
    assert len(sizes) < 30


@pytest.mark.slow
async def test_reader_does_not_wait_forever(make_runtime: MakeRuntime) -> None:
    async with make_runtime(plain) as runtime:
        failed = await plain.options(retry=aj.Retry(1)).dispatch(["a!"])
        with pytest.raises(aj.RunFailed):
            await read(await plain.options(after=failed).dispatch(["b"]))
        deleted, waiting = [
            await plain.options(retry=aj.Retry(2, backoff=aj.Fixed(1000))).dispatch(["a!"]) for _ in range(2)
        ]
        readers = [deleted.read_stream(), waiting.read_stream()]
        assert [(await anext(reader)).value for reader in readers] == ["a", "a"]
        await deleted.cancel()
        await runtime.runs.wait(deleted.id, 100)
        await runtime.runs.delete(deleted.id)
        with pytest.raises(aj.RunNotFound):
            await anext(readers[0])
    with pytest.raises(aj.errors.NoRuntime):
        await anext(readers[1])


@pytest.mark.slow
async def test_stream_is_private_to_its_tenant_and_namespace(make_runtime: MakeRuntime) -> None:
    class OwnTenant:
        async def allows(self, access: aj.types.Access) -> bool:
            return access.caller in (None, access.tenant)

    async with make_runtime(say, policy=OwnTenant()):
        with aj.tenant("acme"):
            run = await say.dispatch(["a"])
            assert await read(run) == "a"
        with aj.tenant("other"), pytest.raises(aj.errors.PolicyDenied):
            await read(run)
    async with make_runtime(namespace="other").client() as runtime:
        with pytest.raises(aj.RunNotFound):
            await anext(runtime.runs.read_stream(run.id))


@pytest.mark.slow
async def test_stream_is_encrypted_rotated_exported_and_erased(every_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._store.admin.key_rotation.ROTATION_BATCH_SIZE", 1)
    old, new = aj.Keys.generate(), aj.Keys.generate()
    async with aj.Runtime(store=every_url, jobs=[plain], encryption=aj.Keys(old)) as runtime:
        run = await plain.dispatch(["to ada1@exam2ple.com"])
        await run.result(100)
        assert "@" not in str(await stored(runtime))
    async with aj.Runtime(store=every_url, encryption=aj.Keys(new)).client() as runtime:
        with pytest.raises(aj.errors.EncryptionKeyMissing):
            await anext(runtime.runs.read_stream(run.id))
    async with aj.Runtime(store=every_url, jobs=[plain], encryption=aj.Keys(new, old)).client() as runtime:
        await runtime.rotate_keys()
    async with aj.Runtime(store=every_url, jobs=[plain], encryption=aj.Keys(new)).client() as runtime:
        [record] = [record async for record in runtime.privacy.export("text=ada@example.com")]
        assert record["found_in"] == ("streams.value",)
        assert "".join(entry.value for entry in record["stream"]) == "to ada@example.com"
        await runtime.privacy.erase("text=ada@example.com", confirm=True, reason="request")
        assert await stored(runtime) == []


@pytest.mark.slow
async def test_corrupt_stream_is_an_error(make_runtime: MakeRuntime) -> None:
    async with make_runtime(say) as runtime:
        run = await say.dispatch(["a"])
        await run.result(100)
        async with runtime.store.engine.begin() as connection:
            await connection.execute(text("UPDATE actorjobs_streams SET value = '7'"))
        with pytest.raises(aj.errors.ResultInvalid, match="corrupt"):
            await read(run)


@pytest.mark.slow
async def test_retention_deletes_the_stream(make_runtime: MakeRuntime) -> None:
    clock = aj.VirtualClock()
    async with make_runtime(say, clock=clock) as runtime:
        assert await read(await say.dispatch(["a"])) == "a"
        await clock.advance(40 * 86400)
        assert await stored(runtime) == []


@pytest.mark.slow
async def test_reader_of_a_finished_run_receives_no_retracted_values(make_runtime: MakeRuntime) -> None:
    async with make_runtime(plain):
        run = await plain.dispatch(["abc!", "axc"])
        await run.result()
        assert [await read(run, after) for after in (None, 0, 2)] == ["axc", "abc<xc", "c<xc"]
