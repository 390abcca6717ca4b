"""On a server, a `tx=` dispatch with `while_="queued"` joins a duplicate after its commit."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator
from datetime import timedelta
from random import Random
from typing import Any

import pytest
from sqlalchemy import select, update
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs._runtime.internals import get_store
from actorjobs._store.schema.tables import aliases, dependencies, runs
from actorjobs._worker.dependencies import DependencyResolver
from actorjobs.testing.harness import JobHarness
from tests.features.transactions.test_transaction_kinds import DRIVERS, Begin
from tests.support.waiting import TIMEOUT_SECONDS, polling

QUEUED = aj.Unique(["key"], while_="queued")
LATEST = aj.Unique(["key"], while_="queued", on_conflict="replace")

saved: list[str] = []


@aj.job("deferred:save", unique=LATEST)
async def save(text: str, key: int = 1) -> str:
    saved.append(text)
    return text


@aj.job("deferred:refresh", unique=QUEUED)
async def refresh(text: str, key: int = 1) -> str:
    saved.append(text)
    return text


@aj.job("deferred:shout")
async def shout(text: str) -> str:
    return text.upper()


@aj.job("deferred:await")
async def wait_for_run(ctx: aj.DurableContext, run_id: str) -> str:
    return await ctx.wait_for(save.handle(run_id))


JOBS = [save, refresh, shout, wait_for_run]


@pytest.fixture(autouse=True)
def clear_saved() -> None:
    saved.clear()


@pytest.fixture
async def runtime(any_url: str, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    async with aj.Runtime(store=any_url, jobs=JOBS, clock=clock) as runtime:
        yield runtime


@pytest.fixture
async def client(any_url: str, clock: aj.VirtualClock) -> AsyncGenerator[aj.Runtime]:
    async with aj.Runtime(store=any_url, jobs=JOBS, clock=clock).client() as runtime:
        yield runtime


async def dispatch_in_transaction(runtime: aj.Runtime, envelope: aj.Envelope) -> aj.RunHandle[Any]:
    async with AsyncSession(runtime.store.engine) as session, session.begin():
        return await runtime.dispatch(envelope, tx=session)


async def leave_deferred(runtime: aj.Runtime, envelope: aj.Envelope) -> str:
    """Commit a deferred run without checking it, as a process that then crashes would."""
    async with runtime.store.engine.begin() as tx:
        [accepted] = await get_store(runtime).dispatches.insert_all([envelope], tx)
    assert (await runtime.runs.get(accepted.run_id)).is_blocked
    return accepted.run_id


async def sweep(runtime: aj.Runtime) -> None:
    await get_store(runtime).dependencies.sweep()


async def list_waiting(runtime: aj.Runtime) -> list[str]:
    """Wait until no run is blocked, and return the texts of the waiting runs."""
    async for _ in polling():
        waiting = await runtime.runs.list(state=["scheduled", "queued"])
        if not any(run.is_blocked for run in waiting):
            break
    return sorted(run.payload["text"] for run in waiting)


@pytest.mark.quick_everywhere
@pytest.mark.parametrize(("job", "expected"), [(save, "new"), (refresh, "old")], ids=["replace", "return"])
@pytest.mark.parametrize("is_encrypted", [False, True], ids=["plaintext", "encrypted"])
async def test_id_of_a_merged_run_is_an_alias(
    any_url: str, clock: aj.VirtualClock, job: Any, expected: str, is_encrypted: bool
) -> None:
    keys = aj.Keys(aj.Keys.generate()) if is_encrypted else None
    async with aj.Runtime(store=any_url, jobs=JOBS, clock=clock, encryption=keys) as runtime:
        holder = await job.options(delay=60).dispatch("old")
        handle = await dispatch_in_transaction(runtime, job.options(delay=60).envelope("new"))
        assert not handle.existing
        await clock.advance(61)
        assert [await handle.run()] == [await holder.run()] == list(await runtime.runs.list())
        for read in (runtime.runs.wait, runtime.runs.attempts, runtime.runs.history, runtime.runs.logs):
            assert await read(handle.id) == await read(holder.id)
        assert [entry async for entry in handle.events()] == [entry async for entry in holder.events()]
        assert await handle.result(TIMEOUT_SECONDS) == expected
        assert saved == [expected]
        async with runtime.store.engine.connect() as connection:
            assert (await connection.execute(select(dependencies))).all() == []


async def test_rollback_leaves_the_holder_unchanged(client: aj.Runtime) -> None:
    holder = await save.dispatch("old")
    before = await holder.run()
    async with AsyncSession(client.store.engine) as session:
        await save.options(tx=session, delay=60).dispatch("new")
    await sweep(client)
    assert list(await client.runs.list()) == [before]


@pytest.mark.quick_everywhere
async def test_commit_triggers_the_check_without_a_sweep(any_url: str) -> None:
    async with aj.Runtime(store=any_url, jobs=JOBS).client() as client:  # Only workers sweep.
        for text in ("old", "new"):
            await dispatch_in_transaction(client, save.envelope(text))
        assert await list_waiting(client) == ["new"]


@pytest.mark.parametrize("begin", DRIVERS)
async def test_sweep_merges_the_run_of_a_raw_connection(
    postgres_url: str, clock: aj.VirtualClock, begin: Begin
) -> None:
    async with aj.Runtime(store=postgres_url, jobs=JOBS, clock=clock):
        await save.options(delay=60).dispatch("old")
        async with begin(postgres_url) as tx:
            handle = await save.options(tx=tx).dispatch("new")
            await clock.advance(1)
        await clock.advance(2)
        assert (await handle.run()).state == "succeeded"
    assert saved == ["new"]


@pytest.mark.parametrize("rule", [aj.Unique(["key"]), aj.Unique(["key"], while_="queued", on_conflict="raise")])
async def test_other_rules_are_not_deferred(client: aj.Runtime, rule: aj.Unique) -> None:
    handle = await dispatch_in_transaction(client, refresh.options(unique=rule).envelope("old"))
    duplicate = refresh.options(unique=rule).envelope("new")
    if rule.on_conflict == "raise":
        with pytest.raises(aj.DuplicateRun):
            await dispatch_in_transaction(client, duplicate)
    else:
        assert (await dispatch_in_transaction(client, duplicate)).id == handle.id


async def test_first_link_replaces_with_its_own_payload(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    rule = aj.Unique(["text"], while_="queued", on_conflict="replace")
    job = save.options(unique=rule, delay=60)
    holder = await job.dispatch("same", 7)
    async with AsyncSession(runtime.store.engine) as session, session.begin():
        await aj.chain(job.step("same"), shout.step()).dispatch(tx=session)
    await clock.settle()
    assert (await holder.run()).payload == {"text": "same"}


@pytest.mark.parametrize("has_holder", [False, True])
async def test_dependents_follow_the_merge(runtime: aj.Runtime, clock: aj.VirtualClock, has_holder: bool) -> None:
    for key in range(3) if has_holder else ():
        await save.options(delay=60).dispatch("old", key)
    await runtime.queues.pause("default")
    await leave_deferred(runtime, save.envelope("earlier", 0))
    async with runtime.batch("saves") as batch:  # A batch takes no `tx=`, but this member is deferred too.
        await batch.dispatch(save, "member", 0)
    async with AsyncSession(runtime.store.engine) as session, session.begin():
        chain = await aj.chain(save.step("link", 1), shout.step()).dispatch(tx=session)
        child = await save.options(tx=session, delay=10).dispatch("child", 2)
        parent = await wait_for_run.options(tx=session).dispatch(child.id)
    await clock.advance(1)
    assert (await batch.progress()).state == "running"
    await runtime.queues.resume("default")
    await clock.advance(20)
    assert [(await handle.run()).result for handle in (chain, parent)] == ["LINK", "child"]
    progress = await batch.progress()
    assert (progress.state, progress.total) == ("succeeded", 1)
    assert sorted(saved) == ["child", "link", "member"]


@pytest.mark.parametrize("has_holder", [False, True])
@pytest.mark.parametrize("option", ["delay", "run_at"])
async def test_timing_counts_from_the_dispatch(
    client: aj.Runtime, clock: aj.VirtualClock, option: str, has_holder: bool
) -> None:
    # A run can expire only if its key covers the whole payload.
    same = save.options(unique=aj.Unique(while_="queued", on_conflict="replace"))
    if has_holder:
        await same.dispatch("new")
    due = clock.now() + timedelta(seconds=60)
    timing = {"delay": 60} if option == "delay" else {"run_at": due}
    await leave_deferred(client, same.options(expires_in=30, **timing).envelope("new"))
    await clock.advance(10)
    await sweep(client)
    [run] = await client.runs.list(state="scheduled")
    assert (run.payload["text"], run.available_at, run.expires_at) == ("new", due, due + timedelta(seconds=30))


async def test_max_wait_limits_deferred_replacements(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    debounced = save.options(unique=aj.Unique(["key"], while_="queued", on_conflict="replace", max_wait=20), delay=10)
    for text in "abc":
        await dispatch_in_transaction(runtime, debounced.envelope(text))
        await clock.advance(7)
    assert saved == ["c"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("mode", ["separate", "bulk", "transaction", "bulk transaction"])
async def test_max_wait_never_makes_a_run_due_earlier(every_url: str, clock: aj.VirtualClock, mode: str) -> None:
    debounced = save.options(unique=aj.Unique(["key"], while_="queued", on_conflict="replace", max_wait=60))
    cases = [
        ([900, 900, 900], 900),
        ([900, 2000], 900),
        ([900, 300], 300),
        ([900, 300, 900], 300),
        ([900, 10, 900], 60),
        ([10, 900, 900], 60),
    ]
    async with aj.Runtime(store=every_url, jobs=JOBS, clock=clock).client() as client:
        for key, (delays, expected) in enumerate(cases):
            envelopes = [debounced.options(delay=delay).envelope(str(n), key) for n, delay in enumerate(delays)]
            groups = [envelopes] if "bulk" in mode else [[envelope] for envelope in envelopes]
            async with AsyncSession(client.store.engine) as session, session.begin():
                for group in groups:
                    await client.dispatch_many(group, tx=session if "transaction" in mode else None)
            await sweep(client)
            await list_waiting(client)
            [run] = await client.runs.list(payload={"key": str(key)})
            assert run.payload["text"] == str(len(delays) - 1)
            assert run.available_at == clock.now() + timedelta(seconds=expected), delays


async def test_merged_run_stores_no_idempotency_key(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    holder = await refresh.options(delay=60).dispatch("old")
    keyed = refresh.options(idempotency_key="event-1")
    for _ in range(2):
        merged = await dispatch_in_transaction(runtime, keyed.envelope("new"))
        await clock.settle()
        assert (await merged.run()).id == holder.id
    assert list(await runtime.runs.list(idempotency_key="event-1")) == []


@pytest.mark.parametrize(("job", "expected"), [(save, "second"), (refresh, "first")], ids=["replace", "return"])
async def test_dispatch_does_not_overtake_a_deferred_run(client: aj.Runtime, job: Any, expected: str) -> None:
    await leave_deferred(client, job.envelope("first"))
    await job.dispatch("second")
    assert await list_waiting(client) == [expected]


async def test_message_in_a_transaction_never_merges(client: aj.Runtime) -> None:
    envelope = wait_for_run.options(unique=aj.Unique(while_="queued")).envelope
    await client.dispatch(envelope("run"))
    run_id = await leave_deferred(client, envelope("run"))
    async with AsyncSession(client.store.engine) as session, session.begin():
        await client.runs.send(run_id, "note", tx=session)
        assert (await client.runs.get(run_id)).id == run_id


async def test_deferred_run_waits_for_an_earlier_locked_duplicate(client: aj.Runtime) -> None:
    older, newer = [await leave_deferred(client, save.envelope(text)) for text in ("old", "new")]
    unrelated = await leave_deferred(client, save.envelope("other", 2))
    async with client.store.engine.begin() as other_process:
        await other_process.execute(select(runs.c.id).where(runs.c.id == older).with_for_update())
        await sweep(client)
        assert [(await client.runs.get(run_id)).is_blocked for run_id in (newer, unrelated)] == [True, False]
    await sweep(client)
    assert await list_waiting(client) == ["new", "other"]


async def test_namespaces_and_tenants_merge_separately(
    client: aj.Runtime, any_url: str, clock: aj.VirtualClock
) -> None:
    async with aj.Runtime(store=any_url, jobs=JOBS, clock=clock, namespace="other").client() as other:
        foreign = await leave_deferred(other, save.envelope("foreign"))
        for tenant in ("acme", None):
            await dispatch_in_transaction(client, save.options(tenant=tenant).envelope(f"of {tenant}"))
        assert await list_waiting(client) == ["of None", "of acme"]
        assert (await other.runs.get(foreign)).is_blocked
        await sweep(other)
        assert await list_waiting(other) == ["foreign"]


async def test_reads_never_merge(client: aj.Runtime) -> None:
    await save.dispatch("old")
    run_id = await leave_deferred(client, save.envelope("new"))
    assert "merge it into a duplicate" in " ".join((await client.runs.explain(run_id)).reasons)
    assert (await client.runs.cancel_many(job=save.name, dry_run=True)).matched == 2
    assert (await client.runs.get(run_id)).id == run_id


@pytest.mark.parametrize("has_holder", [False, True])
@pytest.mark.parametrize("action", ["cancel", "delete", "cancel_many"])
async def test_operation_merges_the_run_first(client: aj.Runtime, action: str, has_holder: bool) -> None:
    if has_holder:
        await save.dispatch("old")
    run_id = await leave_deferred(client, save.envelope("new"))
    if action == "cancel_many":
        assert (await client.runs.cancel_many(payload={"text": "new"})).done == 1
    else:
        await getattr(client.runs, action)(run_id)
    await sweep(client)
    assert await list_waiting(client) == []


async def test_operation_waits_for_another_process_that_is_merging(client: aj.Runtime) -> None:
    holder = await save.dispatch("old")
    run_id = await leave_deferred(client, save.envelope("new"))
    async with client.store.engine.begin() as other_process:
        await other_process.execute(select(runs.c.id).where(runs.c.id == run_id).with_for_update())
        canceling = asyncio.create_task(client.runs.cancel(run_id))
        await asyncio.wait([canceling], timeout=0.1)
    assert (await canceling).id == holder.id


async def test_locked_deferred_run_does_not_hold_up_a_bulk_operation(client: aj.Runtime) -> None:
    await save.dispatch("old", 2)
    locked = await leave_deferred(client, save.envelope("locked", 1))
    await leave_deferred(client, save.envelope("new", 2))
    async with client.store.engine.begin() as application:
        await application.execute(select(runs.c.id).where(runs.c.id == locked).with_for_update())
        assert (await client.runs.cancel_many(payload={"text": "new"})).done == 1
    await sweep(client)
    assert await list_waiting(client) == ["locked"]


@pytest.mark.parametrize("use", ["send", "after"])
async def test_alias_in_an_open_transaction_locks_no_range_of_ids(client: aj.Runtime, use: str) -> None:
    envelope = wait_for_run.options(unique=aj.Unique(while_="queued")).envelope
    await client.dispatch(envelope("run"))
    alias = await leave_deferred(client, envelope("run"))
    await sweep(client)
    async with AsyncSession(client.store.engine) as session, session.begin():
        if use == "send":
            await client.runs.send(alias, "note", tx=session)
        else:
            await shout.options(tx=session, after=[alias]).dispatch("text")
        await asyncio.wait_for(shout.dispatch("unrelated"), TIMEOUT_SECONDS)


async def test_erasure_merges_first(client: aj.Runtime) -> None:
    await save.dispatch("old")
    await leave_deferred(client, save.envelope("ann@example.org"))
    await client.privacy.erase("payload.text=ann@example.org", confirm=True)
    assert list(await client.runs.list()) == []
    async with client.store.engine.connect() as connection:
        assert (await connection.execute(select(aliases))).all() == []


async def test_starting_worker_merges_before_its_first_claim(
    client: aj.Runtime, any_url: str, clock: aj.VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def do_nothing(*_: object) -> bool:
        return False

    await save.dispatch("old")
    await leave_deferred(client, save.options(delay=60).envelope("new"))
    monkeypatch.setattr(DependencyResolver, "_sweep", do_nothing)
    async with aj.Runtime(store=any_url, jobs=JOBS, clock=clock):
        await clock.advance(61)
    assert saved == ["new"]


@pytest.mark.parametrize("verb", ["retry", "replay"])
async def test_alias_can_be_restored(client: aj.Runtime, verb: str) -> None:
    await save.dispatch("old")
    run_id = await leave_deferred(client, save.envelope("new"))
    await client.runs.cancel(run_id)
    await getattr(client.runs, verb)(run_id)
    assert await list_waiting(client) == ["new"]


async def test_alias_lasts_as_long_as_its_run(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    holder = await refresh.options(delay=3600, retention=7200).dispatch("old")
    merged = await dispatch_in_transaction(runtime, refresh.options(retention=1).envelope("new"))
    await clock.advance(3700)
    assert (await merged.run()).id == holder.id
    await clock.advance(days=1)
    with pytest.raises(aj.RunNotFound):
        await merged.run()
    async with runtime.store.engine.connect() as connection:
        assert (await connection.execute(select(aliases))).all() == []


async def test_alias_is_unknown_in_another_namespace(client: aj.Runtime, any_url: str) -> None:
    await save.dispatch("old")
    run_id = await leave_deferred(client, save.envelope("new"))
    await sweep(client)
    async with aj.Runtime(store=any_url, jobs=JOBS, namespace="other").client() as other:
        for call in (other.runs.get(run_id), other.dispatch(shout.options(after=[run_id]).envelope("text"))):
            with pytest.raises(aj.RunNotFound):
                await call


async def test_alias_can_be_awaited_and_depended_on(runtime: aj.Runtime, clock: aj.VirtualClock) -> None:
    await save.options(delay=60).dispatch("old")
    merged = await dispatch_in_transaction(runtime, save.options(delay=60).envelope("new"))
    await clock.advance(1)
    handles = [await wait_for_run.dispatch(merged.id), await shout.options(after=[merged]).dispatch("done")]
    await clock.advance(1)
    assert [(await handle.run()).state for handle in handles] == ["scheduled", "scheduled"]
    await clock.advance(60)
    assert [(await handle.run()).result for handle in handles] == ["new", "DONE"]


async def test_dependency_that_commits_after_the_merge_follows_it(client: aj.Runtime) -> None:
    holder = await save.dispatch("old")
    run_id = await leave_deferred(client, save.envelope("new"))
    dependent = await shout.options(after=[holder]).dispatch("done")
    await sweep(client)
    async with client.store.engine.begin() as connection:
        await connection.execute(update(dependencies).values(depends_on_id=run_id))
    await sweep(client)
    [dependency] = await get_store(client).graph.list_for_runs([dependent.id])
    assert (dependency.depends_on_id, (await dependent.run()).state) == (holder.id, "scheduled")


async def test_result_follows_a_merge_that_happens_during_the_wait(client: aj.Runtime) -> None:
    holder = await save.dispatch("old")
    run_id = await leave_deferred(client, save.envelope("new"))
    waiting = asyncio.create_task(client.runs.wait(run_id, TIMEOUT_SECONDS))
    streaming = asyncio.create_task(anext(client.runs.read_stream(run_id), None))
    await asyncio.wait([waiting], timeout=0.05)
    await sweep(client)
    await holder.cancel()
    assert ((await waiting).id, await streaming) == (holder.id, None)


async def test_messages_follow_the_merge_without_repeating_a_key(any_url: str, clock: aj.VirtualClock) -> None:
    @aj.job("deferred:digest", unique=aj.Unique(while_="queued"))
    async def digest(ctx: aj.DurableContext) -> list[str]:
        comments = []
        while (comment := await ctx.wait_for("comment", str, timeout=0)) is not None:
            comments.append(comment)
        return comments

    async with aj.Runtime(store=any_url, jobs=[digest], clock=clock) as runtime:
        for comment in "abb":
            async with AsyncSession(runtime.store.engine) as session, session.begin():
                handle = await digest.options(tx=session, delay=10).dispatch()
                await runtime.runs.send(handle.id, "comment", comment, key=comment, tx=session)
            await clock.advance(1)
        await runtime.runs.send(handle.id, "comment", "c")
        await clock.advance(10)
        assert await handle.result(TIMEOUT_SECONDS) == ["a", "b", "c"]


@pytest.mark.parametrize("has_holder", [False, True])
@pytest.mark.parametrize(
    ("delay", "expected"), [(0, ["add", "remove"]), (1, ["add", "remove"]), (60, ["remove", "add"])]
)
async def test_deferred_run_has_the_position_of_its_dispatch(
    any_url: str,
    clock: aj.VirtualClock,
    has_holder: bool,
    delay: int,
    expected: list[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Leave the merge to the sweep, so that a claim comes first.
    monkeypatch.setattr("actorjobs._worker.dependencies.DependencyResolver.schedule_check", lambda *_: None)

    @aj.job("deferred:add", unique=LATEST, limits=aj.Ordered(by="key"))
    async def add(key: int) -> None:
        saved.append("add")

    @aj.job("deferred:remove", limits=aj.Ordered(by="key"))
    async def remove(key: int) -> None:
        saved.append("remove")

    async with aj.Runtime(store=any_url, jobs=[add, remove], clock=clock) as runtime:
        if has_holder:
            await add.options(delay=600).dispatch(1)
        async with AsyncSession(runtime.store.engine) as session, session.begin():
            await add.options(tx=session, delay=delay).dispatch(1)
            await clock.advance(2)
            await remove.options(tx=session).dispatch(1)
        await clock._settle(False)
        await clock.advance(5)
        assert saved == expected[: 1 if delay == 60 else 2]
        await clock.advance(60)
    assert saved == expected


async def test_canceling_a_merged_run_cancels_the_run_that_it_joined(
    runtime: aj.Runtime, clock: aj.VirtualClock
) -> None:
    holder = await save.options(delay=60).dispatch("old")
    merged = await dispatch_in_transaction(runtime, save.options(delay=60).envelope("new"))
    await clock.advance(5)
    canceled = await merged.cancel()
    assert (canceled.id, canceled.state) == (holder.id, "canceled")
    await clock.advance(120)
    assert saved == []


async def test_stream_follows_the_merge(any_url: str, clock: aj.VirtualClock) -> None:
    @aj.job("deferred:stream", unique=LATEST)
    async def stream(ctx: aj.JobContext, text: str, key: int = 1) -> None:
        await ctx.write_stream(text)

    async with aj.Runtime(store=any_url, jobs=[stream], clock=clock) as runtime:
        await stream.options(delay=60).dispatch("old")
        merged = await dispatch_in_transaction(runtime, stream.envelope("new"))
        await clock.advance(5)
        assert [entry.value async for entry in merged.read_stream()] == ["new"]


async def test_rescheduled_deferred_run_acquires_its_key(client: aj.Runtime, clock: aj.VirtualClock) -> None:
    tomorrow = clock.now() + timedelta(days=1)
    holder = await leave_deferred(client, save.envelope("first"))
    await client.runs.reschedule(holder, tomorrow)
    assert (await save.dispatch("second")).id == holder
    third = await leave_deferred(client, save.envelope("third"))
    assert (await client.runs.reschedule(third, tomorrow)).id == holder
    assert await list_waiting(client) == ["third"]


@pytest.mark.long
async def test_overlapping_and_mixed_dispatches_end_with_the_latest_payload(any_url: str) -> None:
    """Two workers race with a client, and 30% of the attempts fail. The sleeps only vary the interleaving."""
    random = Random(0)
    applied = defaultdict[int, list[int]](list)
    committed = 0

    @aj.job("deferred:store", unique=LATEST, retry=aj.Retry(100, aj.Fixed(0.05)))
    async def store(key: int, revision: int) -> None:
        await asyncio.sleep(random.random() * 0.05)
        if random.random() < 0.3:
            raise ConnectionError
        applied[key].append(revision)

    @aj.job("deferred:recount", unique=QUEUED)
    async def recount(key: int) -> int:
        return committed

    async def edit(key: int, revisions: range) -> list[aj.RunHandle[None]]:
        handles = []
        for revision in revisions:
            envelope = store.envelope(key, revision)
            if random.random() < 0.4:
                handles.append(await dispatch_in_transaction(web, envelope))
            else:
                handles.append(await web.dispatch(envelope))
            await asyncio.sleep(random.random() * 0.1)
        return handles

    async def request() -> list[tuple[int, aj.RunHandle[int]]]:
        nonlocal committed
        requests = []
        for _ in range(40):
            async with AsyncSession(web.store.engine) as session, session.begin():
                handle = await web.dispatch(recount.envelope(1), tx=session)
                await asyncio.sleep(0.03)
                committed += 1
                requests.append((committed, handle))
        return requests

    options: dict[str, Any] = {"store": any_url, "jobs": [store, recount], "dispatch_timeout": TIMEOUT_SECONDS}
    async with aj.Runtime(**options).client() as web:
        edits = await asyncio.gather(*(edit(key, range(10)) for key in range(5)))
        # This transaction stays open throughout, and must delay nothing.
        async with aj.Runtime(**options), aj.Runtime(**options), AsyncSession(web.store.engine) as idle:
            await web.dispatch_many([recount.envelope(1), store.envelope(0, -1)], tx=idle)
            requesting = asyncio.gather(request(), request(), request())
            edits += await asyncio.gather(*(edit(key, range(10, 50)) for key in range(5)))
            for requests in await requesting:
                for number, handle in requests:
                    assert await handle.result(TIMEOUT_SECONDS) >= number
            for handles in edits:
                await asyncio.gather(*(handle.result(TIMEOUT_SECONDS) for handle in handles))
    for key in range(5):
        assert applied[key] == sorted(applied[key])
        assert applied[key][-1] == 49


async def test_harness_does_not_mistake_an_alias_for_a_rollback(postgres_url: str) -> None:
    async with JobHarness(*JOBS, store=postgres_url) as harness:
        for text in ("old", "new"):
            await dispatch_in_transaction(harness.runtime, save.options(delay=10).envelope(text))
        await sweep(harness.runtime)
        await harness.advance(20)
    assert saved == ["new"]
