"""A worker performs or postpones the work of another release, and never guesses."""

from typing import Any

import pytest

import actorjobs as aj
from tests.conftest import MakeRuntime
from tests.features.isolated_jobs import greet
from tests.features.test_job_identity import CHANGES, Release
from tests.support.waiting import TIMEOUT_SECONDS, becomes

pytestmark = pytest.mark.slow_variants


@pytest.fixture
def runs_url(every_url: str) -> str:
    """Make `make_runtime` use each database."""
    return every_url


def by_account(arguments: Any) -> Any:
    return arguments["account"]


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


async def test_ambiguous_result_stops_a_chain(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    review, old, new = Release(name="review"), Release(), Release("value")
    async with make_runtime(review.job, old.job, clock=clock).client():
        ambiguous = await aj.chain(review.job.step(review.item()), old.job.step()).dispatch()
        bound = await aj.chain(review.job.step(review.item()), old.job.step(account=5)).dispatch()
    async with make_runtime(review.job, new.job, clock=clock) as runtime:
        await clock.advance(5)
        assert "has kept its version" in str((await runtime.runs.get(ambiguous.id)).reason)
        assert (await runtime.runs.get(bound.id)).result == {"account": 500, "event": 1}
    assert new.calls == [1]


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


async def test_derived_keys_survive_renaming_the_parent(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    keys: list[str] = []

    @aj.job("child")
    async def child(ctx: aj.JobContext, token: str) -> None:
        keys.append(ctx.idempotency_key + token)

    async def order(ctx: aj.DurableContext) -> None:
        await ctx.dispatch("child", child, str(ctx.uuid("token")))
        raise aj.Fail("out of stock")

    for name, *aliases in ("a", "ba", "cb"):
        parent = aj.job(name, aliases=aliases)(order)
        async with make_runtime(parent, child, clock=clock):
            await parent.options(idempotency_key="order-7", on_failed_key="new").dispatch()
            await clock.advance(1)
    assert keys == [keys[0]] * 3


@pytest.mark.parametrize("sealed", [True, False])
@pytest.mark.parametrize("changes", [("", "name", ""), ("", CHANGES[-1], CHANGES[-1]), ("value", "", "value", "value")])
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


async def test_queue_limit_follows_a_renamed_field(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    calls: list[int] = []
    for changes, accounts in (("", [7]), ("field", [7, 8])):
        release = Release(changes, calls=calls)
        queue = aj.Queue(limit=aj.Rate(1, per=60, by=release.field))
        async with make_runtime(release.job, queues={"default": queue}, clock=clock) as runtime:
            for account in accounts:
                await release.dispatch(runtime, account, account)
            await clock.advance(2)
    assert calls == [7, 8]


@pytest.mark.parametrize("source", ["plain", "step", "dispatch", "key", "schedule"])
async def test_refused_dispatch_waits_for_the_newer_release(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, source: str
) -> None:
    old, new = (Release(change, unique=lambda by: source != "key" and aj.Unique([by])) for change in ("", "value"))

    async def send() -> None:
        await (old.dispatch(runtime, idempotency_key="once") if source == "key" else old.dispatch(runtime, 8, 2))

    async def durable(ctx: aj.DurableContext) -> None:
        await (ctx.dispatch("send", old.job, old.item(8, 2)) if source == "dispatch" else ctx.step("send", send))

    handler: Any = send if source == "plain" else durable
    parent = aj.job("parent", retry=aj.Retry(1 if source == "dispatch" else 2, aj.Fixed(1)))(handler)
    async with make_runtime(new.job, clock=clock).client() as runtime:
        await new.dispatch(runtime, idempotency_key="once")
        if source == "schedule":
            await runtime.schedules.put(aj.Schedule("hourly", job=old.job.envelope(old.item(8, 2)), every=3600))
    await clock.advance(3600)
    async with make_runtime(parent, old.job, clock=clock) as runtime:
        if source != "schedule":
            await parent.dispatch()
        await clock.advance(5)
    await clock.advance(60)
    async with make_runtime(parent, new.job, clock=clock) as runtime:
        await clock.advance(2)
        assert {run.state for run in await runtime.runs.list()} == {"succeeded"}
    assert sorted(new.calls) == ([1] if source == "key" else [1, 2])
