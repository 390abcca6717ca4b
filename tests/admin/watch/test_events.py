"""Idle event streams share one poll, which misses no change that another process makes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Mapping
from typing import Any

import pytest
from sqlalchemy import Engine, event

import actorjobs as aj
from actorjobs._engine import results
from actorjobs._model.stamps import RunStamp
from actorjobs._store.admin.runs import RunStore
from actorjobs._support.pacing import next_poll_time
from tests.conftest import MakeRuntime
from tests.support.waiting import until


@aj.job("events:noop")
async def noop() -> None: ...


class Stage:
    """A job that reports each message that the test gives it, and ends with "done" or "fail"."""

    def __init__(self) -> None:
        self.messages = asyncio.Queue[str]()

        @aj.job("events:stage", retries=0)
        async def stage(ctx: aj.JobContext) -> None:
            message = ""
            while message != "done":
                message = await self.messages.get()
                if message == "fail":
                    raise ValueError
                await ctx.progress(0.5, message)

        self.job = stage


class Streams:
    """Event streams in the background, and the shared polls that serve them."""

    def __init__(self) -> None:
        self.tasks: list[asyncio.Task[None]] = []
        self.statements = 0
        self.polls: list[tuple[int, int]] = []
        """The number of runs in each poll, and the number of statements before it."""
        self.is_available = True

    def follow(self, runtime: aj.Runtime, run_id: str) -> list[str]:
        """Start a stream, and return the list that receives its events and progress messages."""
        seen: list[str] = []

        async def consume() -> None:
            async for entry in runtime.runs.events(run_id):
                seen.append(entry.detail["message"] if entry.event == "progress" else entry.event)

        self.tasks.append(asyncio.create_task(consume()))
        return seen

    async def pass_polls(self, count: int = 5) -> None:
        target = len(self.polls) + count
        await until(lambda: len(self.polls) >= target)

    def cost(self, statements: int) -> bool:
        """Return `True` if the last three polls covered every stream, and only these statements ran for each."""
        sizes = [size for size, _ in self.polls[-4:]]
        return sizes == [len(self.tasks)] * 4 and self.polls[-1][1] - self.polls[-4][1] == 3 * statements


@pytest.fixture
async def streams(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Streams]:
    streams = Streams()
    stamps = RunStore.stamps

    async def record(self: RunStore, run_ids: Collection[str]) -> Mapping[str, RunStamp]:
        streams.polls.append((len(run_ids), streams.statements))
        if not streams.is_available:
            raise aj.StoreUnavailable("The connection was refused.")
        return await stamps(self, run_ids)

    def count(connection: object, cursor: object, statement: str, *_: object) -> None:
        streams.statements += "SELECT" in statement

    monkeypatch.setattr(RunStore, "stamps", record)
    monkeypatch.setattr(results, "next_poll_time", lambda _, now: next_poll_time(0, now, 1 / 128))
    event.listen(Engine, "before_cursor_execute", count)
    yield streams
    event.remove(Engine, "before_cursor_execute", count)
    for task in streams.tasks:
        task.cancel()
    await asyncio.gather(*streams.tasks, return_exceptions=True)


async def dispatch(kind: str, job: Any = noop) -> aj.RunHandle[None]:
    if kind == "chain":
        return await aj.chain(job.step(), noop.step(), noop.step()).dispatch()
    if kind == "fan-in":
        return await noop.options(after=[await job.dispatch(), await noop.options(delay=3600).dispatch()]).dispatch()
    handle: aj.RunHandle[None] = await job.dispatch()
    return handle


@pytest.mark.slow_variants
@pytest.mark.parametrize(("kind", "statements"), [("queued", 1), ("chain", 4), ("fan-in", 4)])
async def test_idle_streams_share_one_poll(
    make_runtime: MakeRuntime, streams: Streams, kind: str, statements: int
) -> None:
    async with make_runtime(noop).client() as client:
        for _ in range(5):
            streams.follow(client, (await dispatch(kind)).id)
        await until(lambda: streams.cost(statements))


async def test_streams_of_running_runs_share_one_poll(make_runtime: MakeRuntime, streams: Streams) -> None:
    stage = Stage()
    # On a virtual clock, the idle worker makes no queries of its own.
    async with make_runtime(stage.job, clock=aj.VirtualClock(), grace=0) as runtime:
        seen = [streams.follow(runtime, (await stage.job.dispatch()).id) for _ in range(3)]
        await until(lambda: all("started" in events for events in seen) and streams.cost(1))
        for _ in seen:
            stage.messages.put_nowait("done")
        await asyncio.gather(*streams.tasks)
    assert seen == [["accepted", "started", "done", "succeeded"]] * 3


@pytest.mark.parametrize("kind", ["single", "chain"])
async def test_idle_stream_sees_another_process(
    make_runtime: MakeRuntime, every_url: str, streams: Streams, kind: str
) -> None:
    stage = Stage()
    client = make_runtime(store=every_url, clock=aj.VirtualClock())
    async with client.client(), make_runtime(stage.job, noop, store=every_url):
        seen = streams.follow(client, (await dispatch(kind, stage.job)).id)
        await streams.pass_polls()
        stage.messages.put_nowait("reading")
        await until(lambda: "reading" in seen)
        await streams.pass_polls()
        stage.messages.put_nowait("writing")
        await until(lambda: "writing" in seen)
        stage.messages.put_nowait("done")
        await asyncio.gather(*streams.tasks)
    assert [name for name in seen if name.endswith("ed")] == ["accepted", "started", "succeeded"]
    assert kind == "chain" or seen[-2] == "done"


async def test_stream_reports_the_last_pending_dependency(make_runtime: MakeRuntime, streams: Streams) -> None:
    stage = Stage()
    async with make_runtime(stage.job, noop) as runtime:
        other = await noop.options(delay=3600).dispatch()
        busy = await stage.job.dispatch()
        stage.messages.put_nowait("reading")
        seen = streams.follow(runtime, (await noop.options(after=[busy, other]).dispatch()).id)
        await streams.pass_polls()
        assert "reading" not in seen
        await runtime.runs.reschedule(other.id, (await busy.run()).inserted_at)
        await until(lambda: "reading" in seen)
        stage.messages.put_nowait("done")
        await asyncio.gather(*streams.tasks)


@pytest.mark.parametrize("kind", ["chain", "fan-in"])
async def test_idle_stream_raises_for_failed_dependency(make_runtime: MakeRuntime, streams: Streams, kind: str) -> None:
    stage = Stage()
    async with make_runtime(stage.job, noop) as runtime:
        streams.follow(runtime, (await dispatch(kind, stage.job)).id)
        await streams.pass_polls()
        stage.messages.put_nowait("fail")
        with pytest.raises(aj.RunFailed):
            await asyncio.gather(*streams.tasks)


async def test_changes_that_undo_each_other_in_an_outage_are_reported(
    make_runtime: MakeRuntime, streams: Streams
) -> None:
    clock = aj.VirtualClock()
    async with make_runtime(noop, clock=clock).client() as client, make_runtime(clock=clock).client() as other:
        run = await noop.dispatch()
        seen = streams.follow(client, run.id)
        await until(lambda: streams.cost(1))
        streams.is_available = False
        await streams.pass_polls(1)
        await other.runs.cancel(run.id)
        await other.runs.retry(run.id)
        streams.is_available = True
        await until(lambda: seen == ["accepted", "canceled", "reopened"])


async def test_only_the_first_read_fails_in_an_outage(
    make_runtime: MakeRuntime, streams: Streams, monkeypatch: pytest.MonkeyPatch
) -> None:
    failures: list[str] = []

    async def fail(self: RunStore, run_id: str) -> None:
        failures.append(run_id)
        raise aj.StoreUnavailable("The connection was refused.")

    async with make_runtime(noop).client() as client:
        run = await noop.dispatch()
        seen = streams.follow(client, run.id)
        await until(lambda: seen)
        with monkeypatch.context() as outage:
            outage.setattr(RunStore, "history", fail)
            await run.cancel()
            await until(lambda: len(failures) > 1)
            with pytest.raises(aj.StoreUnavailable):
                await anext(run.events())
        await asyncio.gather(*streams.tasks)
    assert seen == ["accepted", "canceled"]


async def test_stream_that_is_canceled_leaves_the_poll(make_runtime: MakeRuntime, streams: Streams) -> None:
    async with make_runtime(noop).client() as client:
        for _ in range(2):
            streams.follow(client, (await noop.dispatch()).id)
        await until(lambda: streams.cost(1))
        streams.tasks.pop().cancel()
        await until(lambda: streams.cost(1))
