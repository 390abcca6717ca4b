"""A chain's handle reports the progress of its current job."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from typing import Any

import pytest

import actorjobs as aj
from tests.conftest import MakeRuntime
from tests.support.waiting import becomes


class Stages:
    """A job that reports its stage's name as progress, then waits to be released."""

    def __init__(self, *failing: str) -> None:
        self.failing = set(failing)
        self.released = defaultdict[str, asyncio.Event](asyncio.Event)

        @aj.job("test:stage", retry=aj.Retry(attempts=1))
        async def stage(ctx: aj.JobContext, name: str) -> None:
            await ctx.progress(0.5, name)
            if name in self.failing:
                raise ValueError(name)
            await self.released[name].wait()

        self.job = stage

    async def dispatch(self) -> aj.RunHandle[None]:
        return await aj.chain(self.job.step("a"), self.job.step("b"), self.job.step("c")).dispatch()

    async def follow(self, handle: aj.RunHandle[None]) -> list[aj.types.HistoryEntry]:
        """Stream the events, releasing each stage once its progress has been seen."""
        entries: list[aj.types.HistoryEntry] = []
        async for entry in handle.events():
            entries.append(entry)
            if entry.event == "progress" and entry.detail["message"] in ("a", "b", "c"):
                self.released[entry.detail["message"]].set()
        return entries


async def until_reported(handle: aj.RunHandle[Any], **expected: Any) -> None:
    async def is_reported() -> bool:
        return expected.items() <= (await handle.progress() or {}).items()

    await becomes(is_reported)


@pytest.mark.slow
async def test_progress_follows_each_link(make_runtime: MakeRuntime) -> None:
    stages = Stages()
    async with make_runtime(stages.job):
        handle = stages.job.handle((await stages.dispatch()).id)
        for name in "abc":
            await until_reported(handle, job="test:stage", fraction=0.5, message=name)
            stages.released[name].set()
        await handle.result(timeout=60)
        await until_reported(handle, run_id=handle.id)


@pytest.mark.slow
async def test_events_include_the_progress_of_each_link(make_runtime: MakeRuntime) -> None:
    stages = Stages()
    async with make_runtime(stages.job):
        entries = await stages.follow(await stages.dispatch())
    assert [entry.detail.get("message", entry.event) for entry in entries] == [
        "accepted",
        "a",
        "b",
        "started",
        "c",
        "succeeded",
    ]


@pytest.mark.slow
@pytest.mark.parametrize("failing", ["b", "c"])
async def test_handle_follows_a_replayed_link(make_runtime: MakeRuntime, failing: str) -> None:
    stages = Stages(failing)
    for name in {"a", "b"} - {failing}:
        stages.released[name].set()
    async with make_runtime(stages.job) as runtime:
        handle = await stages.dispatch()
        with pytest.raises(aj.RunFailed):
            await handle.result(timeout=60)
        [failed] = await runtime.runs.list(state="dead_lettered")
        stages.failing.clear()
        replay = await runtime.runs.replay(failed.id)
        await until_reported(handle, run_id=replay.id, message=failing)
        entries = await stages.follow(handle)
    assert replay.id in [entry.detail["run_id"] for entry in entries if entry.event == "progress"]
    assert entries[-1].event == "succeeded"


@aj.job("test:report")
async def report(ctx: aj.JobContext) -> None:
    await ctx.progress(1.0, "done")


@aj.job("test:read-progress", isolation="process")
async def read_progress(run_id: str) -> dict[str, Any]:
    return dict(await report.handle(run_id).progress() or {})


@pytest.mark.long
async def test_progress_can_be_read_in_a_child_process(make_runtime: MakeRuntime) -> None:
    async with make_runtime(report, read_progress):
        run = await report.dispatch()
        reader = await read_progress.options(after=run).dispatch(run.id)
        assert await reader.result(timeout=100) == {
            "fraction": 1.0,
            "message": "done",
            "run_id": run.id,
            "job": "test:report",
        }


@pytest.mark.slow
async def test_run_with_several_pending_dependencies_has_no_current_job(make_runtime: MakeRuntime) -> None:
    stages = Stages()
    async with make_runtime(stages.job, grace=0):
        both = [await stages.job.dispatch(name) for name in "ab"]
        handle = await stages.job.options(after=both).dispatch("c")
        for dependency in both:
            await until_reported(dependency, fraction=0.5)
        assert await handle.progress() is None
        stages.released["a"].set()
        await until_reported(handle, message="b")


async def test_progress_of_an_unreadable_link_is_hidden(make_runtime: MakeRuntime) -> None:
    stages = Stages()
    hidden: set[str | None] = set()

    class HideTenants:
        def allows(self, access: aj.types.Access) -> bool:
            return access.tenant not in hidden

    async with make_runtime(stages.job, grace=0, policy=HideTenants()):
        first = await stages.job.options(tenant="acme").dispatch("a")
        handle = await stages.job.options(after=first).dispatch("b")
        await until_reported(handle, message="a")
        hidden.add("acme")
        assert await handle.progress() is None
