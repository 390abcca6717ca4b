"""A worker performs or postpones the work of another release, and never guesses."""

from typing import Any

import pytest

import actorjobs as aj
from tests.conftest import MakeRuntime
from tests.features.deploys.test_job_identity import CHANGES, Release
from tests.features.isolated_jobs import greet
from tests.support.waiting import TIMEOUT_SECONDS, becomes

pytestmark = pytest.mark.slow_variants


@pytest.fixture
def runs_url(every_url: str) -> str:
    """Make `make_runtime` use each database."""
    return every_url


def by_account(arguments: Any) -> Any:
    return arguments["account"]


@pytest.mark.slow
@pytest.mark.parametrize("by", ["account", by_account])
async def test_new_parameter_waits_only_if_it_has_a_value(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, by: Any
) -> None:
    calls: list[str] = []

    @aj.job("apply", limits=aj.Ordered(by=by), retries=0)
    async def old(account: int, event: str) -> None:
        calls.append(event)

    @aj.job("apply", limits=aj.Ordered(by=by), retries=0)
    async def new(account: int, event: str, note: str = "") -> None:
        calls.append(event + note)

    async with make_runtime(old, clock=clock) as before, make_runtime(new, clock=clock).client() as after:
        await after.dispatch(new.envelope(7, "a"))
        waiting = await after.dispatch(new.options(delay=1).envelope(7, "b", "!"))
        await clock.advance(3)
        await before.dispatch(old.envelope(7, "c"))
        async with make_runtime(clock=clock).client() as client:
            for payload in ({"event": "d", "typo": ""}, {"note": "!"}, {"note": ""}):
                await client.dispatch(aj.Envelope(job="apply", queue="default", payload={"account": 8, **payload}))
        await clock.advance(3)
        assert calls == ["a"]
        assert len(list(await before.runs.list(state="dead_lettered"))) == 3
        assert "has a value for 'note'" in str((await before.runs.explain(waiting.id)).reasons)
    await clock.advance(60)
    async with make_runtime(new, clock=clock):
        await clock.advance(1)
    assert calls == ["a", "b!", "c"]


@pytest.mark.slow
async def test_new_parameter_of_an_isolated_handler(make_runtime: MakeRuntime) -> None:
    @aj.job("test:greet")
    async def new(name: str, title: str = "") -> None: ...

    async with make_runtime(new).client():
        plain = await new.dispatch("Ada")
        titled = await new.dispatch("Ada", "Dr.")
    async with make_runtime(greet) as runtime:

        async def is_postponed() -> bool:
            return (await runtime.runs.get(titled.id)).state == "scheduled"

        assert (await runtime.runs.wait(plain.id, timeout=TIMEOUT_SECONDS)).result == "Ada"
        await becomes(is_postponed)


@pytest.mark.slow
@pytest.mark.parametrize("unique", [False, aj.Unique()])
async def test_link_is_not_upcast_after_an_older_worker_unblocks_it(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, unique: Any
) -> None:
    review, old, new = Release(name="review"), Release(unique=lambda _: unique), Release("value")
    async with make_runtime(review.job, new.job, clock=clock).client() as runtime:
        link = await aj.chain(review.job.step(review.item()), old.job.step()).dispatch()
        await aj.chain(review.job.step(review.item()), old.job.step(old.item(event=2))).dispatch()
        [blocked] = (await runtime.check_pending()).incompatible
        async with make_runtime(review.job, clock=clock):
            await clock.advance(5)
        assert (await runtime.check_pending()).incompatible == (blocked,)
        assert (blocked.reason.partition(":")[0], blocked.examples) == ("mixed versions", (link.id,))
    async with make_runtime(new.job, clock=clock) as runtime:
        await clock.advance(5)
        assert "runs retry" not in str((await runtime.runs.explain(link.id)).reasons)
        replay = await runtime.runs.replay(link.id)
        await clock.advance(5)
        assert "with a complete payload" in (await replay.run()).errors[-1].message
        await runtime.runs.replay(replay.id, payload=new.item(event=3))
        await clock.advance(5)
    assert new.calls == [2, 3]


async def test_older_link_refuses_a_newer_result(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    old, new, last = Release(), Release("value"), Release(name="last")
    async with make_runtime(new.job, last.job, clock=clock) as runtime:
        link = await aj.chain(old.job.options(delay=2).step(old.item()), last.job.step()).dispatch()
        assert [group.examples for group in (await runtime.check_pending()).incompatible] == [(link.id,)]
        await clock.advance(5)
        assert ((await link.run()).state, last.calls) == ("dead_lettered", [])


@pytest.mark.parametrize("awaited", [True, False])
async def test_check_reports_an_older_result(make_runtime: MakeRuntime, clock: aj.VirtualClock, awaited: bool) -> None:
    old, new = Release(), Release("value")

    @aj.job("parent")
    async def parent(ctx: aj.DurableContext) -> None:
        if awaited:
            await ctx.wait_for(other)
        else:
            await ctx.dispatch("child", old.job, old.item())
        await ctx.wait_for("approval")

    async with make_runtime(parent, old.job, clock=clock) as runtime:
        other = await old.job.dispatch(old.item())
        await parent.dispatch()
        await clock.advance(2)
        assert not (await runtime.check_pending()).incompatible
    async with make_runtime(parent, new.job, clock=clock).client() as runtime:
        [group] = (await runtime.check_pending()).incompatible
    assert group.reason.startswith("older result")


@pytest.mark.slow
@pytest.mark.parametrize("sealed", [True, False])
@pytest.mark.parametrize(
    "changes", [("", "optional", ""), ("", CHANGES[-1], CHANGES[-1]), ("value", "", "value", "value")]
)
async def test_batch_is_resumed_after_its_callback_changes(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, changes: tuple[str, ...], sealed: bool
) -> None:
    member = Release(name="member")
    calls: list[int] = []

    @aj.job("fill", retry=aj.Retry(3, aj.Fixed(60)))
    async def fill(ctx: aj.JobContext) -> None:
        async with runtime.batch("import", then=callback.job.envelope(callback.item())) as batch:
            await batch.dispatch_many([member.job.envelope(member.item())])
            if ctx.failures < 2 and not sealed:
                raise ConnectionError
        raise ConnectionError

    for change in changes:
        callback = Release(change, calls=calls)
        async with make_runtime(fill, member.job, callback.job, clock=clock) as runtime:
            if not member.calls:
                await fill.dispatch()
            await clock.advance(2)
        await clock.advance(60)
    assert (member.calls, calls) == ([1], [1])


@pytest.mark.slow
@pytest.mark.parametrize("source", ["plain", "step"])
async def test_refused_dispatch_waits_for_the_newer_release(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, source: str
) -> None:
    old, new = Release(), Release("value")

    async def send() -> None:
        await old.dispatch(runtime, idempotency_key="once")

    async def durable(ctx: aj.DurableContext) -> None:
        await ctx.step("send", send)

    handler: Any = send if source == "plain" else durable
    parent = aj.job("parent", retry=aj.Retry(2, aj.Fixed(1)))(handler)
    async with make_runtime(new.job, clock=clock).client() as runtime:
        await new.dispatch(runtime, idempotency_key="once")
    async with make_runtime(parent, old.job, clock=clock) as runtime:
        await parent.dispatch()
        await clock.advance(5)
    await clock.advance(60)
    async with make_runtime(parent, new.job, clock=clock) as runtime:
        await clock.advance(2)
        assert {run.state for run in await runtime.runs.list()} == {"succeeded"}
    assert new.calls == [1]
