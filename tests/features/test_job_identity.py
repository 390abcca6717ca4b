"""Keys, limits, and chain inputs follow a job through the changes that a deploy may make."""

import asyncio
from typing import Any

import pytest
from pydantic import create_model
from sqlalchemy import update

import actorjobs as aj
from actorjobs._store.schema.tables import runs
from tests.conftest import MakeRuntime
from tests.support.fleet import Fleet

pytestmark = pytest.mark.slow_variants

CHANGES = ["name", "optional", "field", "value", "name optional field value"]


@pytest.fixture
def runs_url(every_url: str) -> str:
    """Make `make_runtime` use each database."""
    return every_url


class Release:
    """A job with the given changes, whose handler records the start and end of each event."""

    def __init__(self, changes: str = "", clock: aj.VirtualClock | None = None, **options: Any) -> None:
        self.field = "account_id" if "field" in changes else "account"
        self.scale = 100 if "value" in changes else 1
        self.calls: list[int] = options.pop("calls", [])
        fields: dict[str, Any] = {self.field: int, "event": int}
        self.model = create_model("Item", **fields | ({"note": (str, "")} if "optional" in changes else {}))

        async def apply(item: Any) -> Any:
            self.calls.append(item.event)
            if clock is not None:
                await clock.sleep(2)
                self.calls.append(-item.event)
            return item

        apply.__annotations__ = {"item": self.model, "return": self.model}
        name = options.pop("name", "apply")
        options = {option: value(self.field) for option, value in options.items()}
        if "field" in changes or "value" in changes:
            options |= {"version": 2, "upcast": lambda old, _: {self.field: old.pop("account") * self.scale, **old}}
        if "name" in changes:
            options["aliases"] = [f"a.{name}.event", name]
        self.job: Any = aj.job(f"new:{name}" if "name" in changes else name, **options)(apply)

    def item(self, account: int = 7, event: int = 1) -> Any:
        return self.model(**{self.field: account * self.scale, "event": event})

    async def dispatch(self, runtime: aj.Runtime, account: int = 7, event: int = 1, **options: Any) -> str:
        return (await runtime.dispatch(self.job.envelope(self.item(account, event), **options))).id


@pytest.mark.parametrize("changes", CHANGES)
async def test_idempotency_key_survives_a_deploy_and_a_rollback(make_runtime: MakeRuntime, changes: str) -> None:
    old, new = Release(), Release(changes)
    async with make_runtime(old.job).client() as before, make_runtime(new.job).client() as after:
        second = await new.dispatch(after, idempotency_key="b")
        if "field" in changes or "value" in changes:
            with pytest.raises(aj.IdempotencyConflict, match="newer version"):
                await old.dispatch(before, idempotency_key="b")
        else:
            assert await old.dispatch(before, idempotency_key="b") == second
        assert await old.dispatch(before, idempotency_key="a") == await new.dispatch(after, idempotency_key="a")
        with pytest.raises(aj.IdempotencyConflict, match="different payload"):
            await new.dispatch(after, 8, idempotency_key="a")


@pytest.mark.parametrize("changes", CHANGES)
@pytest.mark.parametrize(
    "unique",
    [lambda _: aj.Unique(period=86400), lambda by: aj.Unique([by], while_="queued", on_conflict="replace")],
    ids=["whole payload", "debounce"],
)
async def test_unique_key_survives_a_deploy_and_a_rollback(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, changes: str, unique: Any
) -> None:
    old, new = Release(unique=unique), Release(changes, unique=unique)
    async with (
        make_runtime(old.job, clock=clock).client() as before,
        make_runtime(new.job, clock=clock).client() as after,
    ):
        first = await old.dispatch(before)
        assert await new.dispatch(after) == first
        assert await old.dispatch(after) == first, "a stored envelope, such as that of a schedule, is upcast"
        second = await new.dispatch(after, 8)
        assert second != first
        if "field" in changes or "value" in changes:
            with pytest.raises(aj.RunStateConflict, match="may duplicate"):
                await old.dispatch(before, 8)
            await before.runs.cancel(second)
        else:
            assert await old.dispatch(before, 8) == second
        assert await old.dispatch(before) == first


async def test_digest_that_includes_defaults_is_still_found(make_runtime: MakeRuntime) -> None:
    release = Release("optional", unique=lambda _: aj.Unique())
    envelope = release.job.envelope(release.item()).model_copy(update={"unique": aj.Unique().to_json()})
    async with make_runtime().client() as before:
        first = await before.dispatch(envelope)
    async with make_runtime(release.job).client() as after:
        assert await release.dispatch(after) == first.id


async def test_stored_rule_has_only_the_keys_that_0_1_accepts(make_runtime: MakeRuntime) -> None:
    release = Release("optional", unique=lambda _: aj.Unique())
    assert "optional" not in release.job.envelope(release.item()).model_dump_json()
    async with make_runtime(release.job).client() as runtime, make_runtime().client() as operator:
        first = await release.dispatch(runtime)
        assert (await runtime.runs.get(first)).uniqueness_config == aj.Unique().to_json()
        await runtime.runs.cancel(first)
        await release.dispatch(runtime)
        with pytest.raises(aj.DuplicateRun):
            await operator.runs.retry(first)


@pytest.mark.parametrize(("by", "is_readable"), [(["event"], True), (None, False)])
async def test_succeeded_run_does_not_block_its_period_after_a_rollback(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, by: list[str] | None, is_readable: bool
) -> None:
    old, new = (Release(change, unique=lambda _: aj.Unique(by, period=86400)) for change in ("", "field"))
    async with make_runtime(new.job, clock=clock) as runtime:
        first = await new.dispatch(runtime)
        await clock.settle()
    async with make_runtime(old.job, clock=clock) as runtime:
        if is_readable:
            assert await old.dispatch(runtime) == first
        else:
            with pytest.raises(aj.RunStateConflict, match=f"runs delete {first}"):
                await old.dispatch(runtime, event=2)
            await runtime.runs.delete(first)
        assert await old.dispatch(runtime, event=2) != first


async def test_retry_is_not_told_to_wait_for_the_key_of_a_period(
    make_runtime: MakeRuntime, clock: aj.VirtualClock
) -> None:
    release = Release(unique=lambda _: aj.Unique(period=86400))
    async with make_runtime(release.job, clock=clock) as runtime:
        first = await release.dispatch(runtime, delay=5)
        await runtime.runs.cancel(first)
        await release.dispatch(runtime)
        await clock.settle()
        with pytest.raises(aj.DuplicateRun, match="later period"):
            await runtime.runs.retry(first)


@pytest.mark.parametrize("changes", ["name", "field"])
async def test_racing_releases_create_one_run(make_runtime: MakeRuntime, changes: str) -> None:
    old, new = (Release(change, unique=lambda by: aj.Unique([by])) for change in ("", changes))
    async with make_runtime(old.job).client() as before, make_runtime(new.job).client() as after:
        for tenant in "abcdefgh":
            racing = old.dispatch(before, tenant=tenant), new.dispatch(after, tenant=tenant)
            results = await asyncio.gather(*racing, return_exceptions=True)
            assert len({result for result in results if not isinstance(result, aj.RunStateConflict)}) == 1


async def test_retry_finds_a_duplicate_from_a_newer_release(make_runtime: MakeRuntime) -> None:
    old, new = (Release(change, unique=lambda by: aj.Unique([by])) for change in ("", CHANGES[-1]))
    async with make_runtime(old.job).client() as before, make_runtime(new.job).client() as after:
        first = await old.dispatch(before)
        await before.runs.cancel(first)
        await new.dispatch(after)
        for runtime in (before, after):
            with pytest.raises(aj.DuplicateRun):
                await runtime.runs.retry(first)


async def test_identity_outlives_two_renames_and_the_aliases(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    async def pay() -> None: ...

    run_ids = set[str]()
    for name, *aliases in ("m", "zm", "azm", "a"):
        job = aj.job(name, aliases=aliases)(pay)
        async with make_runtime(job, clock=clock) as runtime:
            if name == "m":
                await runtime.limits.pause("job=m")
            run_ids.add((await job.options(idempotency_key="once").dispatch()).id)
            await job.dispatch()
            await clock.advance(2)
    async with make_runtime(clock=clock).client() as operator:
        assert [run.attempt for run in await operator.runs.list(job="z")] == [0] * 5
        await operator.limits.resume("job=a")
        assert not await operator.limits.list()
    assert len(run_ids) == 1


@pytest.mark.parametrize("changes", ["name", "field", CHANGES[-1]])
@pytest.mark.parametrize("limits", [lambda by: aj.Ordered(by=by), lambda _: aj.Ordered()], ids=["per key", "per job"])
async def test_order_holds_during_a_rolling_deploy(runs_url: str, changes: str, limits: Any) -> None:
    calls: list[int] = []
    async with Fleet(runs_url) as fleet:
        old, new = (Release(change, fleet.clock, limits=limits, calls=calls) for change in ("", changes))
        before = (await fleet.start(jobs=[old.job])).runtime
        await old.dispatch(before, event=1)
        after = (await fleet.start(jobs=[new.job])).runtime
        for event in range(2, 6):
            await (old.dispatch(before, event=event) if event % 2 else new.dispatch(after, event=event))
            await fleet.clock.advance(0.1)
        for _ in range(8):
            await fleet.clock.advance(2)
    assert calls == [1, -1, 2, -2, 3, -3, 4, -4, 5, -5]


@pytest.mark.parametrize("changes", ["name", "field"])
@pytest.mark.parametrize("delay", [None, 1])
async def test_order_holds_after_a_rollback(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, changes: str, delay: float | None
) -> None:
    calls: list[int] = []
    old, new = (Release(change, limits=lambda by: aj.Ordered(by=by), calls=calls) for change in ("", changes))
    async with make_runtime(old.job, clock=clock).client(), make_runtime(new.job, clock=clock).client() as runtime:
        await new.dispatch(runtime, event=1, delay=delay)
        await clock.advance(2)
    for event, release in ((2, old), (3, new)):
        async with make_runtime(release.job, clock=clock) as runtime:
            await release.dispatch(runtime, event=event)
            await clock.advance(1)
    assert calls == [1, 2, 3]


async def test_rate_window_and_pause_follow_a_renamed_field(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    old, new = (Release(change, limits=lambda by: aj.Rate(1, per=60, by=by)) for change in ("", "name field"))
    async with make_runtime(old.job, clock=clock) as runtime:
        await runtime.limits.pause("account=8")
        await old.dispatch(runtime)
        await clock.settle()
    async with make_runtime(new.job, clock=clock) as runtime:
        for account in (7, 8, 9):
            await new.dispatch(runtime, account, account)
        await clock.advance(5)
        assert new.calls == [9]
        await runtime.limits.resume("account_id=8")
        await clock.advance(60)
        assert new.calls == [9, 8, 7]


@pytest.mark.parametrize(("changes", "ordered"), [("name field value", False), ("value", True)])
async def test_older_run_stays_paused_if_an_upcast_changes_its_key(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, changes: str, ordered: bool
) -> None:
    def limit(by: str) -> Any:
        return aj.Ordered(by=by) if ordered else aj.Concurrency(1, by=by)

    old, new = (Release(change, limits=limit) for change in ("", changes))
    async with make_runtime(old.job, clock=clock).client() as client:
        await client.limits.pause("account=7")
        await old.dispatch(client, 7, 1)
        await old.dispatch(client, 7, 2, delay=2)
        await old.dispatch(client, 8, 3)
    async with make_runtime(new.job, clock=clock) as runtime:
        await clock.advance(5)
        assert new.calls == [3]
        await runtime.limits.resume("account=7")
        await clock.advance(5)
        assert new.calls == [3, 1, 2]


@pytest.mark.parametrize(("changes", "reasons"), [("field", []), ("value", ["lost override"])])
async def test_check_reports_a_lost_pause(make_runtime: MakeRuntime, changes: str, reasons: list[str]) -> None:
    old, new = (Release(change, limits=lambda by: aj.Concurrency(1, by=by)) for change in ("", changes))
    async with make_runtime(old.job).client() as before, make_runtime(new.job).client() as after:
        await old.dispatch(before)
        await before.limits.pause("account=7")
        assert [group.reason.partition(":")[0] for group in (await after.check_pending()).incompatible] == reasons


async def test_chunk_spans_a_rename_and_an_upcast(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    old, new = Release(), Release("field")
    sizes: list[int] = []

    def define(release: Release, name: str, **options: Any) -> Any:
        async def apply(items: Any) -> None:
            sizes.append(len(items))

        apply.__annotations__["items"] = list[release.model]  # type: ignore[name-defined]
        return aj.job(name, chunk=aj.Chunk(5, wait=2, by=release.field), **options)(apply)

    old.job = define(old, "a")
    new.job = define(new, "b", aliases=["a"], version=2, upcast=lambda old, _: {"account_id": old["account"], **old})
    async with make_runtime(old.job, clock=clock).client() as runtime:
        for account in (7, 8):
            await old.dispatch(runtime, account)
    async with make_runtime(new.job, clock=clock) as runtime:
        await new.dispatch(runtime)
        await clock.advance(5)
    assert sorted(sizes) == [1, 2]


@pytest.mark.parametrize(
    ("first", "later", "bound"),
    [
        ("value", "value", {}),
        ("value", "value", {"account": 7}),
        ("field value", "field value", {"event": 1}),
        ("", "field value", {"event": 1}),
    ],
)
async def test_old_chain_is_upcast_once(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, first: str, later: str, bound: dict[str, int]
) -> None:
    a, b, c = (Release(name=name, unique=lambda by: aj.Unique([by])) for name in "abc")
    async with make_runtime(a.job, b.job, c.job, clock=clock).client():
        handle = await aj.chain(a.job.step(a.item()), b.job.step(**bound), c.job.step(**bound)).dispatch()
    a, b, c = (Release(first if name == "a" else later, name=name, unique=lambda by: aj.Unique([by])) for name in "abc")
    async with make_runtime(a.job, b.job, c.job, clock=clock) as runtime:
        await clock.advance(5)
        assert (await runtime.runs.get(handle.id)).result == {c.field: 700, "event": 1}


@pytest.mark.parametrize("changes", ["value", CHANGES[-1]])
async def test_old_result_is_upcast_for_a_new_link(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, changes: str
) -> None:
    old = Release(name="a")
    async with make_runtime(old.job, clock=clock) as runtime:
        await old.dispatch(runtime, idempotency_key="once")
        await clock.settle()
    a, b = (Release(changes, name=name) for name in "ab")
    async with make_runtime(a.job, b.job, clock=clock):
        handle = await aj.chain(a.job.options(idempotency_key="once").step(a.item()), b.job.step(event=2)).dispatch()
        await clock.advance(5)
        assert await handle.result() == b.item(event=2)


async def test_link_that_cannot_be_upcast_in_part_is_dead_lettered(
    make_runtime: MakeRuntime, clock: aj.VirtualClock
) -> None:
    async def charge(amount: int, fee: int) -> dict[str, int]:
        return {"amount": amount}

    def to_cents(old: dict[str, Any], _version: int) -> dict[str, Any]:
        return {"amount": old["amount"] * 100, "fee": old["fee"] if old["amount"] else 0}

    old = aj.job("charge")(charge)
    async with make_runtime(old, clock=clock).client():
        handle = await aj.chain(old.step(5, 1), old.step(fee=1)).dispatch()
    async with make_runtime(aj.job("charge", version=2, upcast=to_cents)(charge), clock=clock) as runtime:
        await clock.advance(5)
        assert "Replay this run with a complete payload" in str((await runtime.runs.get(handle.id)).reason)
        assert "runs retry" not in str((await runtime.runs.explain(handle.id)).reasons)
        replay = await runtime.runs.replay(handle.id, payload={"amount": 500, "fee": 1})
        await clock.advance(5)
        assert (await replay.run()).result == {"amount": 500}


@pytest.mark.parametrize("has_link", [True, False])
async def test_pending_link_takes_a_new_optional_field(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, has_link: bool
) -> None:
    @aj.job("quote")
    async def quote() -> dict[str, Any]:
        return {"account": 7, "event": 1, "note": "new", "unknown": 0}

    old, new = Release(), Release("optional")
    async with make_runtime(quote, old.job, clock=clock).client():
        handle = await aj.chain(quote.step(), old.job.step(event=2)).dispatch()
    jobs = [quote, new.job] if has_link else [quote]
    async with make_runtime(new.job, clock=clock).client(), make_runtime(*jobs, clock=clock) as runtime:
        await clock.advance(5)
        assert (await runtime.runs.get(handle.id)).payload == {"account": 7, "event": 2, "note": "new"}


async def test_link_waits_only_for_a_version_that_is_deployed(
    make_runtime: MakeRuntime, clock: aj.VirtualClock
) -> None:
    a, b = (Release(name=name) for name in "ab")
    new_a, new_b = (Release("value", name=name) for name in "ab")
    async with make_runtime(a.job, b.job, clock=clock).client():
        handle = await aj.chain(a.job.step(a.item()), b.job.step()).dispatch()
    async with make_runtime(new_b.job, clock=clock):
        pass
    async with make_runtime(new_a.job, clock=clock) as runtime:
        await clock.advance(5)
        assert "newest version" in str((await runtime.runs.explain(handle.id)).reasons)
    async with make_runtime(new_a.job, b.job, clock=clock):
        await clock.advance(60)
    assert b.calls == [1]


@pytest.mark.parametrize("has_child", [True, False])
async def test_checkpointed_step_finds_the_effects_of_0_1(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, has_child: bool
) -> None:
    child = Release()

    async def fan_out(ctx: aj.DurableContext) -> None:
        await ctx.checkpoint(page=1)
        await child.dispatch(runtime)
        await runtime.runs.send(ctx.run_id, "sent")
        if ctx.attempt == 1:
            raise ConnectionError

    @aj.job("parent", retry=aj.Retry(2, aj.Fixed(10)))
    async def parent(ctx: aj.DurableContext) -> None:
        await ctx.step("fan-out", fan_out, ctx)

    async with make_runtime(parent, *([child.job] if has_child else []), clock=clock) as runtime:
        handle = await parent.dispatch()
        await clock.advance(1)
        [run] = await runtime.runs.list(job="apply")
        old_key = str(run.idempotency_key).rpartition(":")[0]
        async with runtime.store.engine.begin() as tx:
            await tx.execute(update(runs).where(runs.c.id == run.id).values(idempotency_key=old_key))
        await clock.advance(20)
        assert (await handle.run()).state == "succeeded"
        assert len(await runtime.runs.list(job="apply")) == 1
        [message] = await runtime.store.inbox.list_for_run(handle.id)
        assert str(message.key).count(":") == old_key.count(":")


async def test_step_does_not_repeat_its_dispatches(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    old, new = Release(), Release(CHANGES[-1])

    async def fan_out(ctx: aj.DurableContext) -> None:
        release = old if ctx.attempt == 1 else new
        for event in (1, 1) if release is old else (2, 1, 1, 1):
            await release.job.dispatch(release.item(event=event))
        if release is old:
            raise ConnectionError

    @aj.job("parent", retry=aj.Retry(2, aj.Fixed(60)))
    async def parent(ctx: aj.DurableContext) -> None:
        await ctx.step("fan-out", fan_out, ctx)

    async with make_runtime(parent, old.job, clock=clock):
        await parent.dispatch()
        await clock.advance(5)
    async with make_runtime(parent, new.job, clock=clock):
        await clock.advance(120)
    assert (old.calls, sorted(new.calls)) == ([1, 1], [1, 2])


async def test_early_message_reaches_a_run_with_the_new_name(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    async def order(ctx: aj.DurableContext) -> None:
        await ctx.wait_for("paid")

    old, new = aj.job("a")(order), aj.job("b", aliases=["a"])(order)
    async with make_runtime(old, clock=clock) as runtime:
        await runtime.runs.send(old.key("order-7"), "paid")
    async with make_runtime(new, clock=clock):
        handle = await new.options(idempotency_key="order-7").dispatch()
        await clock.advance(5)
        assert (await handle.run()).state == "succeeded"


async def test_keys_are_found_in_a_transaction(make_runtime: MakeRuntime) -> None:
    old, new = Release(), Release("name optional")
    async with make_runtime(old.job).client() as before, make_runtime(new.job).client() as after:
        first = await new.dispatch(after, idempotency_key="once")
        async with before.store.engine.begin() as tx:
            await before.dispatch(old.job.envelope(old.item()), tx=tx)  # The next dispatch may take the fast path.
            assert (await before.dispatch(old.job.envelope(old.item(), idempotency_key="once"), tx=tx)).id == first
