"""Context variables from the application's context and from middleware, in every kind of handler."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from typing import Any

import pytest

import actorjobs as aj
from tests.conftest import MakeRuntime
from tests.worker import context_jobs as jobs
from tests.worker.context_jobs import shard

PROPAGATION: dict[str, Any] = {"middleware": [jobs.restore_shard], "dispatch_middleware": [jobs.store_shard]}


@pytest.mark.slow
async def test_app_context_reaches_every_kind_of_handler(make_runtime: MakeRuntime) -> None:
    readers = [jobs.read, jobs.read_in_thread, jobs.read_in_step, jobs.read_in_child]
    runtime = make_runtime(*readers, jobs.Read, jobs.read_in_chunk, context=jobs.select_shard, queues={"default": 1})
    async with runtime:
        for _ in range(2):
            envelopes = [job.envelope() for job in readers]
            for envelope in [*envelopes, jobs.Read().envelope(jobs.Empty()), jobs.read_in_chunk.envelope(jobs.Empty())]:
                assert await runtime.perform_envelope(envelope) == "eu"
                assert await (await runtime.dispatch(envelope)).result(timeout=60) == "eu"
        assert shard.get() == "default"


@pytest.mark.slow
async def test_app_context_reaches_middleware_and_actors(make_runtime: MakeRuntime) -> None:
    seen: dict[str, str] = {}

    class Reader(aj.Actor):
        async def on_start(self) -> None:
            seen["on_start"] = shard.get()

        async def on_stop(self) -> None:
            seen["on_stop"] = shard.get()

    async def middleware(ctx: aj.JobContext, call_next: Any) -> Any:
        seen["middleware"] = shard.get()
        return await call_next()

    queues = {"default": aj.Queue(concurrency=1, actor=Reader)}
    async with make_runtime(jobs.read, context=jobs.select_shard, queues=queues, middleware=[middleware]):
        await (await jobs.read.dispatch()).result(timeout=60)
    assert seen == {"on_start": "eu", "middleware": "eu", "on_stop": "eu"}


@pytest.mark.slow
async def test_inline_handler_keeps_the_callers_other_variables(make_runtime: MakeRuntime) -> None:
    locale: ContextVar[str] = ContextVar("locale")

    @aj.job("shard:locale")
    async def read_both() -> list[str]:
        return [shard.get(), locale.get()]

    locale.set("at startup")
    async with make_runtime(read_both, context=jobs.select_shard) as runtime:
        locale.set("de")
        assert await runtime.perform_envelope(read_both.envelope()) == ["eu", "de"]


@pytest.mark.slow
@pytest.mark.parametrize(("job", "count"), [(jobs.dispatch, 7), (jobs.dispatch_sync, 2), (jobs.dispatch_durably, 2)])
async def test_dispatch_middleware_runs_once_in_the_child(make_runtime: MakeRuntime, job: Any, count: int) -> None:
    shards = {"acme": "eu", "globex": "us"}
    async with make_runtime(job, jobs.read, **PROPAGATION) as runtime:
        for tenant, name in shards.items():
            shard.set(name)
            async with runtime.batch("parents", tenant=tenant) as batch:
                parent = await batch.dispatch(job)
            await parent.result(timeout=60)
            runs = await runtime.runs.list(job="shard:async", tenant=tenant)
            assert [run.meta for run in runs] == [{"shard": name, "calls": ["child"]}] * count


@pytest.mark.slow
async def test_dispatch_from_a_child_is_checked_after_its_middleware(make_runtime: MakeRuntime) -> None:
    class DenyGlobex:
        def allows(self, access: aj.types.Access) -> bool:
            return access.tenant != "globex"

    cases: dict[str, dict[str, Any]] = {
        "PermissionError": {"reject": True},
        "PolicyDenied": {"tenant": "globex"},
        "PayloadInvalid": {"payload": {"unknown": 1}},
        "InvalidOption": {"priority": "high"},
    }
    options: dict[str, Any] = {"dispatch_middleware": [jobs.sabotage], "policy": DenyGlobex()}
    async with make_runtime(jobs.try_to_dispatch, jobs.dispatch, jobs.read, **options) as runtime:
        for error, meta in cases.items():
            assert await (await jobs.try_to_dispatch.dispatch(meta)).result(timeout=60) == [error, error]
        assert not await runtime.runs.list(job="shard:async")


async def test_dispatch_middleware_must_be_picklable_for_isolated_jobs(make_runtime: MakeRuntime) -> None:
    async def local(envelope: aj.Envelope, call_next: Any) -> Any:
        return await call_next(envelope)

    with pytest.raises(aj.InvalidOption, match="Expected dispatch_middleware= to be picklable"):
        await make_runtime(jobs.read_in_child, dispatch_middleware=[local]).open()


@pytest.mark.slow
async def test_operator_does_not_overwrite_the_meta_of_a_run(make_runtime: MakeRuntime) -> None:
    schedule = aj.Schedule("yearly", job=jobs.read.options(meta={"shard": "eu"}), cron="0 0 1 1 *")
    async with make_runtime(jobs.read, schedules=[schedule], **PROPAGATION) as runtime:
        shard.set("eu")
        original = await jobs.read.dispatch()
        await original.result(timeout=60)
        shard.set("operator")
        await runtime.runs.replay_many(state="succeeded", again=True)
        replay = await runtime.runs.wait((await original.run()).replayed_as or "", 60)
        edited = await runtime.runs.replay(replay.id, payload={}, reason="again", again=True)
        await edited.result(timeout=60)
        await edited.replay(again=True)
        await runtime.schedules.run_now("yearly")
        runs = await asyncio.gather(*(runtime.runs.wait(run.id, 60) for run in await runtime.runs.list()))
    assert [run.result for run in runs] == ["eu"] * 5


@pytest.mark.slow
@pytest.mark.parametrize("isolation", [None, "process"])
async def test_child_is_replaced_if_middleware_leaves_its_handler_running(
    make_runtime: MakeRuntime, isolation: Any
) -> None:
    queues = {"default": aj.Queue(concurrency=1, isolation=isolation)}
    async with make_runtime(jobs.hang, middleware=[jobs.limit_time], queues=queues) as runtime:
        first, second = [await (await jobs.hang.dispatch(0)).result(timeout=60) for _ in range(2)]
        assert first == second
        hung = await runtime.runs.wait((await jobs.hang.dispatch(600)).id, 60)
        assert "Time" in hung.errors[-1].name
        assert await (await jobs.hang.dispatch(0)).result(timeout=60) != first
