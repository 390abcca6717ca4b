"""Keys, limits, and chain inputs follow a job through the changes that a deploy may make."""

import asyncio
from typing import Any

import pytest
from pydantic import create_model

import actorjobs as aj
from tests.conftest import MakeRuntime
from tests.support.fleet import Fleet

pytestmark = pytest.mark.slow_variants

CHANGES = ["optional", "field", "value", "optional field value"]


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
        if "field" in changes or "value" in changes or "version" in changes:
            options |= {"version": 2, "upcast": lambda old, _: {self.field: old.pop("account") * self.scale, **old}}
        self.job: Any = aj.job(name, **options)(apply)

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


@pytest.mark.parametrize(
    ("changes", "unique"),
    [
        ("optional", aj.Unique(period=86400)),
        (CHANGES[-1], aj.Unique(["event"], period=86400)),
        (CHANGES[-1], aj.Unique(["event"], while_="queued", on_conflict="replace")),
    ],
)
async def test_unique_key_survives_a_deploy_and_a_rollback(
    make_runtime: MakeRuntime, clock: aj.VirtualClock, changes: str, unique: aj.Unique
) -> None:
    old, new = (Release(change, unique=lambda _: unique) for change in ("", changes))
    async with make_runtime(old.job, clock=clock).client() as before, make_runtime(new.job, clock=clock) as after:
        first = await old.dispatch(before, delay=5)
        assert await new.dispatch(after, delay=5) == first
        second = await new.dispatch(after, event=2, delay=5)
        assert await old.dispatch(before, event=2, delay=5) == second != first
        await clock.advance(6)
        assert [run.result[new.field] for run in await after.runs.list()] == [7 * new.scale] * 2


async def test_equal_payloads_of_two_versions_are_not_duplicates(make_runtime: MakeRuntime) -> None:
    old, new = (Release(change, unique=lambda _: aj.Unique()) for change in ("", "value"))
    async with make_runtime(new.job).client() as runtime:
        assert await old.dispatch(runtime, 700) != await new.dispatch(runtime, 7)


async def test_new_name_is_a_new_job(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    old, new = Release(), Release(name="new", routing_keys=lambda _: ["apply"], queue=lambda _: "other")
    async with make_runtime(old.job, clock=clock).client() as runtime:
        await old.dispatch(runtime, idempotency_key="once")
        await runtime.limits.pause("job=apply")
    async with make_runtime(new.job, clock=clock, queues={"default": 1}) as runtime:
        await new.dispatch(runtime, event=2, idempotency_key="once")
        await clock.advance(5)
        assert new.calls == [2]
        await runtime.limits.resume("job=apply")
        await clock.advance(5)
        assert [group.reason for group in (await runtime.check_pending()).incompatible] == ["unknown job"]
    async with make_runtime(old.job, new.job, clock=clock):
        await clock.advance(5)
    assert (old.calls, new.calls) == ([1], [2])


async def test_limit_on_a_new_field_is_not_taken_for_a_rename(make_runtime: MakeRuntime) -> None:
    other, old = (Release(name=name, limits=lambda by: aj.Concurrency(2, by=by)) for name in "ab")
    new = Release("field", name="b", limits=lambda by: aj.Concurrency(5, by=by))
    for release in (old, new, old):
        async with make_runtime(other.job, release.job).client() as runtime:
            run = await runtime.runs.get(await release.dispatch(runtime))
            assert run.limits == (f"job@b/{release.field}=7",)


@pytest.mark.parametrize(
    ("changes", "options", "queue"),
    [
        ("field", {"limits": lambda by: aj.Ordered(by=by)}, 1),
        ("value", {"unique": lambda by: aj.Unique([by])}, 1),
        ("value", {}, aj.Queue(limit=aj.Concurrency(1, by="account"))),
        ("value", {}, aj.Queue(fair_by="account")),
    ],
)
async def test_changed_key_fails_the_check_and_warns_once(
    make_runtime: MakeRuntime,
    clock: aj.VirtualClock,
    caplog: pytest.LogCaptureFixture,
    changes: str,
    options: Any,
    queue: Any,
) -> None:
    old, harmless, new = (Release(change, **options) for change in ("", "version", changes))
    async with make_runtime(harmless.job, clock=clock, queues={"default": queue}).client() as runtime:
        for account in (7, 8):
            await old.dispatch(runtime, account, delay=2)
        assert not (await runtime.check_pending()).incompatible
    async with make_runtime(new.job, clock=clock, queues={"default": queue}) as runtime:
        [group] = (await runtime.check_pending()).incompatible
        assert group.reason.startswith(f"changed key: the upcast changes {new.field!r}")
        await clock.advance(5)
    assert new.calls == [1, 1]
    assert caplog.text.count("order and limits may not hold") == 1


async def test_key_function_sees_the_upcast_payload(make_runtime: MakeRuntime) -> None:
    new = Release("field value", limits=lambda _: aj.Concurrency(1, by=lambda item: item.account_id, key="account"))
    async with make_runtime(new.job).client() as runtime:
        assert (await runtime.runs.get(await Release().dispatch(runtime))).limits == ("account=700",)
        assert not (await runtime.check_pending()).incompatible


async def test_retry_without_the_definition_finds_a_duplicate(make_runtime: MakeRuntime) -> None:
    release = Release("optional", unique=lambda _: aj.Unique())
    async with make_runtime(release.job).client() as runtime, make_runtime().client() as operator:
        first = await release.dispatch(runtime)
        await runtime.runs.cancel(first)
        await release.dispatch(runtime)
        with pytest.raises(aj.DuplicateRun):
            await operator.runs.retry(first)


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


@pytest.mark.parametrize("changes", ["version", "optional"])
async def test_racing_releases_create_one_run(make_runtime: MakeRuntime, changes: str) -> None:
    old, new = (Release(change, unique=lambda by: aj.Unique([by])) for change in ("", changes))
    async with make_runtime(old.job).client() as before, make_runtime(new.job).client() as after:
        for tenant in "abcdefgh":
            racing = old.dispatch(before, tenant=tenant), new.dispatch(after, tenant=tenant)
            assert len(set(await asyncio.gather(*racing))) == 1


async def test_retry_finds_a_duplicate_from_a_newer_release(make_runtime: MakeRuntime) -> None:
    old, new = (Release(change, unique=lambda by: aj.Unique([by])) for change in ("", "version optional"))
    async with make_runtime(old.job).client() as before, make_runtime(new.job).client() as after:
        first = await old.dispatch(before)
        await before.runs.cancel(first)
        await new.dispatch(after)
        for runtime in (before, after):
            with pytest.raises(aj.DuplicateRun):
                await runtime.runs.retry(first)


@pytest.mark.parametrize("changes", ["version", "optional"])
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


@pytest.mark.parametrize("changes", ["version", "optional"])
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


async def test_chunk_spans_an_upcast(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
    old, new = Release(), Release()
    sizes: list[int] = []

    def define(release: Release, name: str, **options: Any) -> Any:
        async def apply(items: Any) -> None:
            sizes.append(len(items))

        apply.__annotations__["items"] = list[release.model]  # type: ignore[name-defined]
        return aj.job(name, chunk=aj.Chunk(5, wait=2, by=release.field), **options)(apply)

    old.job = define(old, "a")
    new.job = define(new, "a", version=2, upcast=lambda old, _: old)
    async with make_runtime(old.job, clock=clock).client() as runtime:
        for account in (7, 8):
            await old.dispatch(runtime, account)
    async with make_runtime(new.job, clock=clock) as runtime:
        await new.dispatch(runtime)
        await clock.advance(5)
    assert sorted(sizes) == [1, 2]


@pytest.mark.parametrize("changes", ["value", CHANGES[-1]])
async def test_new_link_refuses_an_old_result(make_runtime: MakeRuntime, clock: aj.VirtualClock, changes: str) -> None:
    old = Release(name="a")
    async with make_runtime(old.job, clock=clock) as runtime:
        await old.dispatch(runtime, idempotency_key="once")
        await clock.settle()
    a, b = (Release(changes, name=name) for name in "ab")
    async with make_runtime(a.job, b.job, clock=clock):
        handle = await aj.chain(a.job.options(idempotency_key="once").step(a.item()), b.job.step(event=2)).dispatch()
        await clock.advance(5)
        assert "not dispatched for version 1" in str((await handle.run()).reason)


async def test_link_that_would_mix_versions_is_dead_lettered(make_runtime: MakeRuntime, clock: aj.VirtualClock) -> None:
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


@pytest.mark.parametrize("has_child", [True, False])
async def test_checkpointed_step_does_not_repeat_its_dispatch_or_its_message(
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
        await clock.advance(20)
        assert (await handle.run()).state == "succeeded"
        [run] = await runtime.runs.list(job="apply")
        [message] = await runtime.store.inbox.list_for_run(handle.id)
        key_without_checkpoint = str(run.idempotency_key).rpartition(":")[0]
        assert str(message.key).count(":") == key_without_checkpoint.count(":")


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


async def test_keys_are_found_in_a_transaction(make_runtime: MakeRuntime) -> None:
    old, new = Release(), Release("optional")
    async with make_runtime(old.job).client() as before, make_runtime(new.job).client() as after:
        first = await new.dispatch(after, idempotency_key="once")
        async with before.store.engine.begin() as tx:
            await before.dispatch(old.job.envelope(old.item()), tx=tx)  # The next dispatch may take the fast path.
            assert (await before.dispatch(old.job.envelope(old.item(), idempotency_key="once"), tx=tx)).id == first
