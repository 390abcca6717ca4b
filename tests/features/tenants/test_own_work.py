"""Without a policy, a caller's own handles and children are usable whatever their tenant."""

from __future__ import annotations

import asyncio
import pickle
from typing import Any

import pytest
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._jobs.own_work import marking_own_work
from actorjobs._jobs.tenant import request_tenant
from actorjobs._model.run import shorten_id
from actorjobs.errors import PolicyDenied
from tests.conftest import MakeRuntime
from tests.support.waiting import TIMEOUT_SECONDS, becomes

HOUR = 3600

callers = pytest.mark.parametrize("caller", ["acme", None], ids=["tenant", "anonymous"])


@aj.job("own:echo", retries=0)
async def echo(ctx: aj.JobContext, text: str = "hello") -> str:
    await ctx.progress(0.5, text)
    await ctx.write_stream(text)
    if text == "invalid":
        raise aj.Fail("The text is invalid.")
    return text


theirs = echo.options(tenant="globex")


@aj.job("own:fan-out")
async def fan_out() -> str:
    return (await theirs.options(delay=HOUR).dispatch()).id


@callers
async def test_handle_from_a_dispatch_works_in_full(make_runtime: MakeRuntime, caller: str | None) -> None:
    async with make_runtime(echo) as runtime:
        with request_tenant(caller):
            handle = await theirs.dispatch()
            assert await handle.result(TIMEOUT_SECONDS) == "hello"
            assert (await pickle.loads(pickle.dumps(handle)).run()).tenant == "globex"
            assert (await handle.progress() or {})["message"] == "hello"
            assert [entry.event async for entry in handle.events()][-1] == "succeeded"
            assert [entry.value async for entry in handle.read_stream()] == ["hello"]
            assert await (await handle.replay(again=True)).result(TIMEOUT_SECONDS) == "hello"

            [waiting] = await runtime.dispatch_many([theirs.options(delay=HOUR).envelope()])
            assert (await waiting.cancel()).state == "canceled"
            await waiting.replay(delay=0)
            assert await waiting.result(TIMEOUT_SECONDS) == "hello"

            async for _ in handle.events():
                with pytest.raises(PolicyDenied):
                    await runtime.runs.get(handle.id)
            with pytest.raises(PolicyDenied):
                await echo.handle(handle.id).run()


@callers
async def test_handles_of_chains_and_batches(make_runtime: MakeRuntime, caller: str | None) -> None:
    async with make_runtime(echo) as runtime:
        with request_tenant(caller):
            async with runtime.batch("import", tenant="globex") as batch:
                member = await batch.dispatch(echo)
            await member.result(TIMEOUT_SECONDS)
            assert (await batch.progress()).tenant == "globex"
            assert [run.id async for run in batch.runs("succeeded")] == [member.id]

            chain = await aj.chain(theirs.step("invalid"), theirs.step("last")).dispatch()
            with pytest.raises(aj.RunFailed, match="The text is invalid"):
                await chain.result(TIMEOUT_SECONDS)
            assert (await chain.progress() or {})["message"] == "invalid"


@aj.job("own:mixed-chain", retries=0)
async def await_mixed_chain() -> None:
    await (await aj.chain(theirs.step("invalid"), echo.step("last")).dispatch()).result()


async def test_handle_follows_a_link_of_another_tenant(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo, await_mixed_chain):
        handle = await await_mixed_chain.options(tenant="acme").dispatch()
        with pytest.raises(aj.RunFailed, match="The text is invalid"):
            await handle.result(TIMEOUT_SECONDS)


async def test_handle_reveals_nothing_about_another_tenants_dependency(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo) as runtime:
        failed = await runtime.runs.wait((await theirs.dispatch("invalid")).id, TIMEOUT_SECONDS)
        with aj.tenant("acme"):
            handle = await echo.options(after=failed.id).dispatch()
            with pytest.raises(aj.RunFailed, match=r"which has failed\.$"):
                await handle.result(TIMEOUT_SECONDS)
            assert await handle.progress() is None


@aj.job("own:follow", retries=0)
async def follow(run_id: str) -> None:
    with pytest.raises(aj.RunFailed, match=r"which has failed\.$"):
        await (await echo.options(after=run_id).dispatch()).result()


@aj.job("own:serve-both", retries=0)
async def serve_both() -> None:
    failed = await theirs.dispatch("invalid")
    with pytest.raises(aj.RunFailed):
        await failed.result()
    await (await follow.options(tenant="acme").dispatch(failed.id)).result()


async def test_dependency_in_the_same_trace_is_not_a_link(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo, follow, serve_both):
        await (await serve_both.dispatch()).result(TIMEOUT_SECONDS)


async def test_timeout_names_no_run_of_another_tenant(make_runtime: MakeRuntime) -> None:
    release = asyncio.Event()

    @aj.job("own:limited", limits=aj.Concurrency(1))
    async def limited() -> None:
        await release.wait()

    async def is_running() -> bool:
        return (await holder.run()).state == "running"

    async with make_runtime(limited):
        holder = await limited.options(tenant="globex").dispatch()
        await becomes(is_running)
        with aj.tenant("acme"), pytest.raises(aj.ResultTimeout) as caught:
            await (await limited.dispatch()).result(0)
        release.set()
    assert shorten_id(holder.id) not in str(caught.value)


async def test_policy_decides_for_itself(make_runtime: MakeRuntime) -> None:
    class OnlyDispatches:
        def allows(self, access: aj.types.Access) -> bool:
            return access.action == "enqueue"

    async with make_runtime(echo, policy=OnlyDispatches()).client():
        with aj.tenant("acme"), pytest.raises(PolicyDenied, match="policy denied the 'read' action"):
            await (await echo.dispatch()).run()


async def test_canceling_by_id_reaches_the_children_of_only_the_callers_run(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo, fan_out) as runtime:
        shared = await fan_out.dispatch()
        own = await fan_out.options(tenant="acme").dispatch()
        child_ids = [await handle.result(TIMEOUT_SECONDS) for handle in (shared, own)]
        with aj.tenant("acme"):
            await runtime.runs.cancel(own.id, children=True)
            with pytest.raises(PolicyDenied):
                await runtime.runs.cancel(shared.id, children=True)
        assert [(await runtime.runs.get(child_id)).state for child_id in child_ids] == ["scheduled", "canceled"]


@pytest.mark.parametrize(("owner", "spared"), [("acme", []), (None, ["globex"])])
async def test_canceling_a_batch_by_id(make_runtime: MakeRuntime, owner: str | None, spared: list[str]) -> None:
    async with make_runtime(echo).client() as runtime:
        async with runtime.batch("import", tenant=owner) as batch:
            await batch.dispatch_many([echo.options(tenant=name).envelope() for name in (None, "acme", "globex")])
        with aj.tenant("acme"):
            await runtime.batches.cancel(batch.id)
        assert [run.tenant async for run in batch.runs() if run.state != "canceled"] == spared


@aj.job("own:list-batch")
async def list_batch(ctx: aj.JobContext) -> list[str]:
    assert ctx.batch is not None
    return [run.result async for run in ctx.batch.runs("succeeded") if run.job == echo.name]


@pytest.mark.parametrize(("owner", "expected"), [("acme", ["hello"]), (None, [])])
async def test_handler_reads_all_members_of_only_its_tenants_batch(
    make_runtime: MakeRuntime, owner: str | None, expected: list[str]
) -> None:
    async with make_runtime(echo, list_batch) as runtime:
        async with runtime.batch("import", tenant=owner) as batch:
            member = await batch.dispatch(theirs)
            reader = await batch.dispatch(list_batch.options(tenant="acme", after=member))
        assert await reader.result(TIMEOUT_SECONDS) == expected


async def summarize_batch(ctx: aj.JobContext) -> list[str]:
    assert ctx.batch is not None
    return [run.result async for run in ctx.batch.runs("succeeded")]


@aj.job("own:summarize", retries=0)
async def summarize(ctx: aj.JobContext) -> list[str]:
    return await summarize_batch(ctx)


@aj.job("own:summarize-isolated", retries=0, isolation="process")
async def summarize_isolated(ctx: aj.JobContext) -> list[str]:
    return await summarize_batch(ctx)


@pytest.mark.slow_variants
@pytest.mark.parametrize("owner", ["acme", None])
@pytest.mark.parametrize("callback", [summarize, summarize_isolated], ids=lambda job: job.name)
async def test_callback_reads_every_run_of_its_batch(
    make_runtime: MakeRuntime, callback: Any, owner: str | None
) -> None:
    async with make_runtime(echo, callback) as runtime:
        async with runtime.batch("import", tenant=owner, then=callback.options(tenant="acme").envelope()) as batch:
            await batch.dispatch(theirs, "member")
            with aj.tenant("globex"):
                async with batch.batch("part") as part:
                    await part.dispatch(echo, "nested")
        async for _ in runtime.batches.events(batch.id):
            pass
        [run] = await runtime.runs.list(job=callback.name)
        assert await callback.handle(run.id).result(TIMEOUT_SECONDS) == ["member", "nested"]


@aj.job("own:count-batch", retries=0)
async def count_batch(ctx: aj.JobContext) -> int:
    assert ctx.batch is not None
    with pytest.raises(PolicyDenied):
        await summarize_batch(ctx)
    return (await ctx.batch.progress()).total


async def test_member_of_another_tenants_batch_sees_only_the_counts(make_runtime: MakeRuntime) -> None:
    async with make_runtime(count_batch) as runtime:
        async with runtime.batch("import", tenant="acme") as batch:
            member = await batch.dispatch(count_batch.options(tenant="globex"))
        assert await member.result(TIMEOUT_SECONDS) == 1


async def test_handler_selects_its_children_by_parent(make_runtime: MakeRuntime) -> None:
    @aj.job("own:cancel-children", retries=0)
    async def cancel_children(ctx: aj.JobContext, stranger_id: str) -> list[str]:
        await theirs.options(delay=HOUR).dispatch()
        await runtime.runs.cancel_many(parent=ctx.run_id)
        assert not list(await runtime.runs.list(parent=stranger_id))
        return [run.state.value for run in await runtime.runs.list(parent=ctx.run_id)]

    async with make_runtime(echo, fan_out, cancel_children) as runtime:
        stranger = await fan_out.dispatch()
        await stranger.result(TIMEOUT_SECONDS)
        handle = await cancel_children.options(tenant="acme").dispatch(stranger.id)
        assert await handle.result(TIMEOUT_SECONDS) == ["canceled"]


async def use_runs(joined: aj.RunHandle[str], child: aj.RunHandle[str], stranger_id: str) -> str:
    """Use a joined run by its handle, a child by its ID, and an unrelated run by its ID."""
    assert joined.existing
    assert (await echo.handle(child.id).cancel()).state == "canceled"
    with pytest.raises(PolicyDenied):
        await echo.handle(stranger_id).run()
    return await joined.result()


keyed = theirs.options(idempotency_key="greeting")
delayed = theirs.options(delay=HOUR)


async def dispatch_and_use(stranger_id: str) -> str:
    return await use_runs(await keyed.dispatch(), await delayed.dispatch(), stranger_id)


@aj.job("own:async", retries=0)
async def async_parent(stranger_id: str) -> str:
    return await dispatch_and_use(stranger_id)


@aj.job("own:isolated", retries=0, isolation="process")
async def isolated_parent(stranger_id: str) -> str:
    return await dispatch_and_use(stranger_id)


class Stranger(BaseModel):
    id: str


@aj.job("own:chunk", retries=0, chunk=aj.Chunk(2, wait=60))
async def chunk_parent(strangers: list[Stranger], ctx: aj.JobContext) -> list[str]:
    return [
        await use_runs(await keyed.dispatch(), await member.dispatch(delayed), stranger.id)
        for stranger, member in zip(strangers, ctx.chunk, strict=True)
    ]


async def wait_after_resuming(ctx: aj.DurableContext, stranger_id: str) -> str:
    joined = await ctx.dispatch("join", keyed)
    child = await ctx.dispatch("child", theirs)
    if ctx.attempt == 1:
        raise ConnectionError
    await ctx.wait_for(echo.handle(child.id))
    first = await ctx.wait_any("first", joined, echo.handle(stranger_id))
    return str(first.value)


@aj.job("own:durable", retries=0)
async def durable_parent(ctx: aj.DurableContext, stranger_id: str) -> str:
    return await wait_after_resuming(ctx, stranger_id)


@aj.job("own:isolated-durable", retries=0, isolation="process")
async def isolated_durable_parent(ctx: aj.DurableContext, stranger_id: str) -> str:
    return await wait_after_resuming(ctx, stranger_id)


@pytest.mark.slow_variants
@pytest.mark.parametrize("parent", [async_parent, isolated_parent], ids=lambda job: job.name)
async def test_handler_uses_its_children(make_runtime: MakeRuntime, parent: Any) -> None:
    async with make_runtime(echo, parent):
        stranger = await keyed.dispatch()
        handle = await parent.options(tenant="acme").dispatch(stranger.id)
        assert await handle.result(TIMEOUT_SECONDS) == "hello"


async def test_def_handler_uses_its_children(make_runtime: MakeRuntime) -> None:
    @aj.job("own:def", retries=0)
    def parent(stranger_id: str) -> str:
        joined = keyed.dispatch_sync()
        child = delayed.dispatch_sync()
        return runtime.run_sync(lambda: use_runs(joined, child, stranger_id))

    async with make_runtime(echo, parent) as runtime:
        handle = await parent.options(tenant="acme").dispatch((await keyed.dispatch()).id)
        assert await handle.result(TIMEOUT_SECONDS) == "hello"


async def test_chunk_uses_its_children(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo, chunk_parent) as runtime:
        stranger = Stranger(id=(await keyed.dispatch()).id)
        for handle in await runtime.dispatch_many(chunk_parent.envelopes([stranger] * 2, tenant="acme")):
            assert await handle.result(TIMEOUT_SECONDS) == "hello"


@pytest.mark.slow_variants
@pytest.mark.parametrize("parent", [durable_parent, isolated_durable_parent], ids=lambda job: job.name)
async def test_durable_handler_waits_for_its_children(make_runtime: MakeRuntime, parent: Any) -> None:
    async def resume(handle: aj.RunHandle[str]) -> str:
        await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)
        await runtime.runs.retry(handle.id)
        return await handle.result(TIMEOUT_SECONDS)

    async with make_runtime(echo, parent) as runtime:
        await keyed.dispatch()
        shared = await echo.dispatch()
        handle = await parent.options(tenant="acme").dispatch(shared.id)
        assert await resume(handle) == "hello"
        assert await resume(await handle.replay(again=True)) == "hello"

        stranger = await theirs.dispatch()
        handle = await parent.options(tenant="acme").dispatch(stranger.id)
        with pytest.raises(aj.RunFailed, match="another tenant's run"):
            await resume(handle)


async def test_inline_handler_does_not_inherit_the_mark(make_runtime: MakeRuntime) -> None:
    async with make_runtime(echo, async_parent) as runtime:
        stranger = await keyed.dispatch()
        with marking_own_work(True):
            assert await runtime.perform_envelope(async_parent.options(tenant="acme").envelope(stranger.id)) == "hello"
