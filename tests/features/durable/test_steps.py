"""Steps, names, sleeps, and dispatches: recorded work is not repeated."""

from __future__ import annotations

import threading
import time
from datetime import UTC, datetime
from typing import Any
from uuid import UUID

import pytest
from pydantic import Base64Bytes, BaseModel
from sqlalchemy import text, update

import actorjobs as aj
from actorjobs._model.durable import Entry
from actorjobs._runtime.internals import get_store
from actorjobs._store.schema.tables import runs
from actorjobs.testing.harness import JobHarness
from tests.features.durable.effects import (
    DAY,
    ONCE,
    Declined,
    current_clock,
    current_runtime,
    define,
    do,
    done,
    flaky,
    note,
    report,
    run_to_completion,
)
from tests.store.conformance.support import QUEUE, claim_new_run, end, take
from tests.support.waiting import TIMEOUT_SECONDS

START = datetime(2030, 1, 1, tzinfo=UTC)


class Approval(BaseModel):
    by: str


# Steps and names


@pytest.mark.slow
async def test_step_runs_once(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> str:
        paid = await ctx.step("charge", do, "charge")
        await ctx.sleep("pause", DAY)
        if ctx.attempt == 2:
            raise OSError("down")
        return f"{paid}, {await ctx.step('ship', do, 'ship')}"

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.result, done) == ("charge, ship", ["charge", "ship"])
    assert finished.outcomes == ["suspended", "failed", "succeeded"]
    assert finished.states == {"charge": "done", "sleep(pause)": "done", "ship": "done"}


@pytest.mark.slow
async def test_every_attempt_sees_the_result_after_a_round_trip(sqlite_url: str) -> None:
    seen: list[Any] = []

    async def handler(ctx: aj.DurableContext) -> None:
        seen.append(
            [
                await ctx.step("class", Approval, by="ada"),
                await ctx.step("class method", Approval.model_validate, {"by": "bob"}),
                await ctx.step("untyped", lambda: (1, 2)),
                await ctx.step("lambda", lambda: do("awaited")),
            ]
        )
        await ctx.sleep("pause", DAY)

    await run_to_completion(sqlite_url, handler)
    assert seen == [[Approval(by="ada"), Approval(by="bob"), [1, 2], "awaited"]] * 2


async def test_class_based_job_is_durable(sqlite_url: str) -> None:
    class Fulfill(aj.DurableJob[Approval, str]):
        name = "durable:class"

        async def perform(self, payload: Approval, ctx: aj.DurableContext) -> str:
            by = await ctx.step("approve", do, payload.by)
            await ctx.sleep("pause", DAY)
            return by

    async with JobHarness(Fulfill, store=sqlite_url) as harness:
        handle = await harness.runtime.dispatch(Fulfill, Approval(by="ada"))
        await harness.advance(days=2)
        assert ((await handle.run()).result, done) == ("ada", ["ada"])


async def test_plain_context_has_no_operations(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> list[str]:
        return [name for name in ("step", "step_sync", "sleep", "wait_for", "gather") if hasattr(ctx, name)]

    assert (await run_to_completion(sqlite_url, handler)).run.result == []


async def test_names_that_differ_in_case_accent_or_padding_are_distinct(every_url: str) -> None:
    names = ["a", "A", "á", "a ", "a/b#2(c)", "😀" * 200]

    async def handler(ctx: aj.DurableContext) -> None:
        for name in names:
            await ctx.step(name, do, name)
        await ctx.sleep("pause", DAY)

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.state, done, list(finished.steps)[:-1]) == ("succeeded", names, names)


async def test_order_of_steps_can_change_between_attempts(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> dict[str, str]:
        results = {name: await ctx.step(f"mail {name}", do, name) for name in ("ab" if ctx.attempt == 1 else "cba")}
        await ctx.sleep("pause", DAY)
        return results

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.result, done) == ({"a": "a", "b": "b", "c": "c"}, ["a", "b", "c"])


async def test_scope_prefixes_names(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        for item in (1, 2):
            with ctx.scope(item), ctx.scope("stock"):
                await ctx.step("reserve", do, f"reserve {item}")
                await ctx.sleep("pause", 60)
        await ctx.step("reserve", do, "reserve")

    finished = await run_to_completion(sqlite_url, handler)
    assert done == ["reserve 1", "reserve 2", "reserve"]
    assert list(finished.steps) == [
        *("1/stock/reserve", "1/stock/sleep(pause)"),
        *("2/stock/reserve", "2/stock/sleep(pause)"),
        "reserve",
    ]


@pytest.mark.slow
async def test_now_and_uuid_are_stable_within_a_run(sqlite_url: str) -> None:
    seen: list[tuple[datetime, UUID, UUID]] = []

    async def handler(ctx: aj.DurableContext) -> None:
        seen.append((await ctx.now("start"), ctx.uuid("a"), ctx.uuid("b")))
        await ctx.sleep("pause", DAY)

    for _ in range(2):
        await run_to_completion(sqlite_url, handler)
    first, resumed, other_run, _ = seen
    assert first == resumed
    assert first[0] == START
    assert len({*first[1:], *other_run[1:]}) == 4


async def test_idempotency_key_is_the_same_for_every_try_of_a_step(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def pay() -> None:
            await flaky(ctx.idempotency_key)

        await ctx.step("deposit", pay)
        await ctx.step("balance", pay)

    await run_to_completion(sqlite_url, handler)
    deposit, balance = dict.fromkeys(done)
    assert done == [deposit, deposit, balance, balance]


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("mistake", "message"),
    [
        ("empty name", "Expected the name to"),
        ("long name", "Expected the name with its scope to"),
        ("called function", "Pass the function and its arguments separately"),
        ("result type", "Invalid step 'connect': Cannot serialize the type declared for result as JSON"),
        ("naive date", "Expected a timezone-aware datetime"),
    ],
)
async def test_rejects_invalid_arguments(sqlite_url: str, mistake: str, message: str) -> None:
    def connect() -> threading.Event:
        return threading.Event()

    async def handler(ctx: aj.DurableContext) -> None:
        match mistake:
            case "empty name":
                await ctx.step("", do, "x")
            case "long name":
                with ctx.scope("x" * 150):
                    await ctx.step("x" * 50, do, "x")
            case "called function":
                await ctx.step("x", do("x"))  # type: ignore[call-overload]
            case "result type":
                await ctx.step("connect", connect)
            case _:
                await ctx.sleep("pause", START.replace(tzinfo=None))

    finished = await run_to_completion(sqlite_url, handler, retry=ONCE)
    assert (finished.error.name, done) == ("InvalidOption", [])
    assert message in finished.error.message


@pytest.mark.slow
async def test_virtual_clock_waits_for_a_step_in_a_thread(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("compute", time.sleep, 0.3)

    assert (await run_to_completion(sqlite_url, handler, timeout=1)).outcomes == ["succeeded"]


@pytest.mark.slow
async def test_sync_steps_are_limited_only_by_the_concurrency_of_the_queue(sqlite_url: str) -> None:
    count = 45  # More than the default thread limits of asyncio and AnyIO.
    barrier = threading.Barrier(count, timeout=TIMEOUT_SECONDS)

    @aj.job("durable:job", retry=ONCE)
    async def job(ctx: aj.DurableContext) -> int:
        return await ctx.step("meet", barrier.wait)

    async with aj.Runtime(store=sqlite_url, jobs=[job], queues={"default": count}) as runtime:
        handles = await runtime.dispatch_many([job.envelope() for _ in range(count)])
        assert sorted([await handle.result(TIMEOUT_SECONDS) for handle in handles]) == list(range(count))


async def test_large_journal_logs_a_warning_and_is_then_refused(
    sqlite_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("actorjobs._jobs.durable.journal.WARNING_ENTRIES", 3)
    monkeypatch.setattr("actorjobs._jobs.durable.journal.MAX_ENTRIES", 5)

    async def handler(ctx: aj.DurableContext) -> None:
        for number in range(5):
            await ctx.step(f"poll {number}", do, str(number))
            await ctx.sleep("pause", 60)

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.error.name, len(finished.steps), done) == ("NotDurable", 5, ["0", "1", "2"])
    assert "limit of 5 entries. Raise aj.ContinueAsNew" in finished.error.message
    assert caplog.text.count("has 3 journal entries") == 1


# Releases


@pytest.mark.slow
async def test_release_can_remove_a_sleep_without_shortening_the_next(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> datetime:
        if ctx.attempt <= 2:
            await ctx.sleep("settle", 60)
        await ctx.step("welcome", do, "welcome")
        await ctx.wait_for("confirmed", bool, timeout=60)
        await ctx.sleep("trial", 3 * DAY)
        return await ctx.now("charge")

    finished = await run_to_completion(sqlite_url, handler)
    assert datetime.fromisoformat(finished.run.result) >= START + 3 * DAY
    assert done == ["welcome"]


async def test_renamed_step_runs_again_and_logs_a_warning(sqlite_url: str, caplog: pytest.LogCaptureFixture) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("greet" if ctx.attempt == 1 else "welcome", do, "greet")
        await ctx.step("kept", do, "kept")
        await ctx.sleep("pause", DAY)

    assert (await run_to_completion(sqlite_url, handler)).run.state == "succeeded"
    assert done == ["greet", "kept", "greet"]
    assert caplog.text.count("no longer uses") == caplog.text.count("no longer uses: greet. ") == 1


@pytest.mark.slow
async def test_renamed_child_job_is_not_dispatched_again(sqlite_url: str, clock: aj.VirtualClock) -> None:
    def release(name: str) -> list[Any]:
        @aj.job(name)
        async def mail() -> None:
            await do(name)

        async def handler(ctx: aj.DurableContext) -> None:
            await ctx.dispatch("mail", mail)
            await ctx.sleep("pause", DAY)

        return [define(handler), mail]

    old = release("mail")
    async with aj.Runtime(store=sqlite_url, jobs=old, clock=clock):
        handle = await old[0].dispatch()
        await clock.advance(60)
    async with aj.Runtime(store=sqlite_url, jobs=release("mail:welcome"), clock=clock) as runtime:
        await clock.advance(days=2)
        assert ((await runtime.runs.get(handle.id)).state, done) == ("succeeded", ["mail"])


@pytest.mark.slow
async def test_release_can_add_to_a_chain_that_was_dispatched(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def start(*words: str) -> str:
            return (await aj.chain(*(note.step(word) for word in words)).dispatch()).id

        await ctx.step("parts", start, *(("pay", "ship") if ctx.attempt == 1 else ("pay", "check", "ship")))
        await ctx.sleep("pause", DAY)

    assert ((await run_to_completion(sqlite_url, handler, note)).run.state, done) == ("succeeded", ["pay", "ship"])


async def helper(ctx: aj.DurableContext) -> None:
    await ctx.step("in a helper", Approval)


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", ["constant", "order 7", "in a helper", "removed"])
async def test_check_pending_finds_steps_however_they_are_named(sqlite_url: str, name: str) -> None:
    @aj.job("durable:job")
    async def before(ctx: aj.DurableContext) -> None:
        await ctx.step(name, do, "a text")
        await ctx.dispatch("child", note, "child")
        await ctx.sleep("pause", DAY)

    @aj.job("durable:job")
    async def after(ctx: aj.DurableContext) -> None:
        await ctx.step("constant", Approval)
        await ctx.step(f"order {ctx.attempt}", Approval)
        await helper(ctx)

    async with JobHarness(before, note, store=sqlite_url, namespace="default") as harness:
        handle = await before.dispatch()
        await harness.drain()
        assert not (await harness.runtime.runs.list(search=handle.id[-8:])).runs  # The child's key contains the ID.
    async with aj.Runtime(store=sqlite_url, jobs=[after]).client() as runtime:
        checked = await runtime.check_pending()
    names = [runs.reason.partition(":")[0] for runs in checked.incompatible]
    assert (names, checked.unchecked) == (([], {"durable:job": [name]}) if name == "removed" else ([name], {}))


# Checkpoints and polling


async def test_step_resumes_from_its_checkpoint(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> list[Any]:
        async def load(source: str) -> None:
            for page in range(ctx.state.get("page", 0), 3):
                await flaky(f"{source}{page}", page == 1)
                await ctx.checkpoint(page=page + 1)

        await ctx.step("load a", load, "a")
        await ctx.step("load b", load, "b")
        return list(ctx.state)

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.result, done) == ([], ["a0", "a1", "a1", "a2", "b0", "b1", "b1", "b2"])
    assert [step.checkpoint for step in finished.steps.values()] == [None, None]


async def test_snooze_repeats_the_step_without_counting_a_failure(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> str:
        async def poll() -> str:
            if (page := ctx.state.get("page", 0)) == 3:
                return "ready"
            await note.dispatch(str(page))
            await ctx.checkpoint(page=page + 1)
            raise aj.Snooze(60)

        await ctx.step("login", do, "login")
        return await ctx.step("poll", poll)

    finished = await run_to_completion(every_url, handler, note, retry=ONCE)
    assert (finished.run.result, done) == ("ready", ["login", "0", "1", "2"])
    assert (finished.steps["poll"].failures, finished.run.attempt) == (0, 4)


# Transactions


@pytest.mark.usefixtures("handler_does_io")
@pytest.mark.parametrize("fails", ["before the commit", "after the commit"])
async def test_record_step_in_makes_a_transaction_take_effect_once(every_url: str, fails: str) -> None:
    async def handler(ctx: aj.DurableContext) -> str:
        async def book() -> str:
            async with current_runtime().store.engine.begin() as tx:
                await ctx.record_step_in(tx, "booked")
                await note.options(tx=tx, idempotency_key=f"try {ctx.step_failures}").dispatch("committed")
                await flaky("try", fails == "before the commit")
            if fails == "after the commit":
                raise Declined
            return "booked"

        result = await ctx.step("book", book)
        await ctx.sleep("pause", DAY)
        return result

    finished = await run_to_completion(every_url, handler, note)
    assert (finished.run.result, done.count("committed")) == ("booked", 1)
    assert done.count("try") == (2 if fails == "before the commit" else 1)


async def test_earlier_attempt_of_the_same_worker_cannot_record_a_step_in_a_transaction(every_url: str) -> None:
    async with aj.Runtime(store=every_url, jobs=[note]).client() as client:
        store = client.store
        first = await claim_new_run(store, queue=QUEUE)
        await end(store, first, aj.types.Outcome.FAILED)
        [second] = await take(store, first.owner)
        entry = Entry("book", "step", "done")
        async with store.engine.begin() as tx:
            assert not await store.journal.save_in(first.fence, entry, tx)
            assert await store.journal.save_in(second.fence, entry, tx)


async def test_earlier_attempt_can_neither_save_an_entry_nor_reject_a_message(every_url: str) -> None:
    async with aj.Runtime(store=every_url, jobs=[note]).client() as client:
        store = client.store
        first = await claim_new_run(store, queue=QUEUE)
        await end(store, first, aj.types.Outcome.FAILED)
        [second] = await take(store, first.owner)
        entry = Entry("approval", "wait")
        assert await store.journal.save([(second.fence, entry), (first.fence, entry)]) == [True, False]
        assert not await store.journal.reject(first.fence, entry, "invalid")


async def test_transaction_replaces_only_a_pending_entry_or_its_own(every_url: str) -> None:
    async with aj.Runtime(store=every_url, jobs=[note]).client() as client:
        store = client.store
        first = await claim_new_run(store, queue=QUEUE)
        entry = Entry("book", "step", "done", seq=1)
        async with store.engine.begin() as tx:
            versions = (Entry("book", "step"), entry, entry, entry._replace(seq=2))
            saved = [await store.journal.save_in(first.fence, version, tx) for version in versions]
        assert saved == [True, True, True, False]
        await end(store, first, aj.types.Outcome.FAILED)
        [second] = await take(store, first.owner)
        async with store.engine.begin() as tx:
            assert not await store.journal.save_in(second.fence, entry, tx)


@pytest.mark.slow_variants
@pytest.mark.usefixtures("handler_does_io")
@pytest.mark.parametrize("ending", ["rollback", "savepoint rollback", "close"])
async def test_record_step_in_without_a_commit_fails_the_try(every_url: str, ending: str) -> None:
    async def handler(ctx: aj.DurableContext) -> int:
        async def book() -> int:
            async with current_runtime().store.engine.connect() as tx:
                transaction = await (tx.begin_nested() if ending == "savepoint rollback" else tx.begin())
                await ctx.record_step_in(tx, ctx.step_failures)
                if ctx.step_failures:
                    await tx.commit()
                elif ending != "close":
                    await transaction.rollback()
                    await tx.commit()
            return ctx.step_failures

        return await ctx.step("book", book)

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.result, finished.error.name) == (1, "TransactionRolledBack")


@pytest.mark.slow
@pytest.mark.usefixtures("handler_does_io")
async def test_transaction_inside_a_step_is_retried_as_a_whole(sqlite_url: str) -> None:
    async def execute(*statements: str) -> None:
        async with current_runtime().store.engine.begin() as tx:
            for statement in statements:
                await flaky(statement, statement.endswith("(100)"))
                await tx.execute(text(statement))

    async def handler(ctx: aj.DurableContext) -> list[int]:
        await ctx.step("create", execute, "CREATE TABLE ledger (amount integer)")
        await ctx.step("transfer", execute, "INSERT INTO ledger VALUES (-100)", "INSERT INTO ledger VALUES (100)")
        async with current_runtime().store.engine.connect() as connection:
            amounts = list(await connection.scalars(text("SELECT amount FROM ledger")))
        return await ctx.step("after a released connection", lambda: amounts)

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.result, finished.outcomes) == ([-100, 100], ["failed", "succeeded"])


# Dispatches


@pytest.mark.slow
async def test_named_dispatch_happens_once(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> bool:
        first = await ctx.dispatch("first", note, "same")
        await ctx.sleep("pause", DAY)
        second = await ctx.dispatch("second", note, "same")
        await ctx.sleep("pause", DAY)
        return first.id != second.id

    assert ((await run_to_completion(every_url, handler, note)).run.result, done) == (True, ["same", "same"])


@pytest.mark.slow
async def test_retried_step_dispatches_only_new_runs(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        async def mail() -> None:
            for name in "cbbbd" if ctx.step_failures else "abb":
                await note.dispatch(name)
            if not ctx.step_failures:
                raise Declined

        await ctx.step("mail", mail)
        await ctx.sleep("pause", DAY)

    await run_to_completion(every_url, handler, note)
    assert "".join(sorted(done)) == "abbbcd"


@pytest.mark.slow
@pytest.mark.parametrize("how", ["batch", "list", pytest.param("one by one", marks=pytest.mark.long)])
async def test_retried_step_does_not_multiply_over_a_thousand_dispatches(sqlite_url: str, how: str) -> None:
    @aj.job("durable:job", retry=aj.Retry(2, aj.Fixed(0)))
    async def job(ctx: aj.DurableContext) -> None:
        async def fill() -> None:
            envelopes = [note.options(delay=DAY).envelope(str(number)) for number in range(1001)]
            if how == "batch":
                async with runtime.batch("import") as batch:
                    await batch.dispatch_many(envelopes)
            elif how == "list":
                await runtime.dispatch_many(envelopes)
            else:
                for envelope in envelopes:
                    await ctx.dispatch(envelope)
            await flaky("fill")

        await ctx.step("fill", fill)

    async with aj.Runtime(store=sqlite_url, jobs=[job, note]) as runtime:
        await (await job.dispatch()).result(TIMEOUT_SECONDS)
        assert (sum((await runtime.runs.counts(job=note.name)).states.values()), done) == (1001, ["fill", "fill"])


@pytest.mark.slow
async def test_run_with_a_journal_is_not_replaced(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext, text: str, doc: int = 1) -> str:
        await ctx.step("charge", do, text)
        await ctx.sleep("pause", DAY)
        return await ctx.step("ship", do, text)

    rules = aj.Unique(("doc",), on_conflict="replace"), aj.Unique(("doc",), while_="active", on_conflict="replace")
    for rule, expected in zip(rules, (["1", "1", "2", "2"], ["1", "1"]), strict=True):
        done.clear()
        job = define(handler, unique=rule, limits=aj.Ordered(by="doc"))
        async with JobHarness(job, store=every_url) as harness:
            for value in "12":
                await job.dispatch(value)
                await harness.advance(60)
            await harness.advance(days=2)
            assert done == expected


# Sleeps


@pytest.mark.slow_variants
@pytest.mark.parametrize("form", ["date", "difference"])
async def test_sleep_until_a_date(every_url: str, form: str) -> None:
    async def handler(ctx: aj.DurableContext) -> float:
        for date in (START - DAY, START + DAY):
            await ctx.sleep("until", date if form == "date" else date - current_clock().now())
        return (await ctx.now("awake") - START) / DAY

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.result, finished.outcomes) == (pytest.approx(1, abs=1e-4), ["suspended", "succeeded"])
    assert list(finished.steps) == ["sleep(until)", "sleep(until)#2", "awake"]


async def test_first_call_fixes_the_end_of_a_sleep(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.sleep("pause", DAY if ctx.attempt == 1 else 30 * DAY)

    assert (await run_to_completion(sqlite_url, handler)).outcomes == ["suspended", "succeeded"]


@pytest.mark.slow
async def test_short_sleeps_neither_suspend_nor_count_toward_the_timeout(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        for number in range(9):
            await ctx.step(f"status {number}", do, "pending")
            await ctx.sleep("pause", 1)

    assert (await run_to_completion(sqlite_url, handler, timeout=3, retry=ONCE)).outcomes == ["succeeded"]


@pytest.mark.slow
async def test_sleep_does_not_count_toward_timeout_max_elapsed_or_expiry(every_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> str:
        await ctx.step("charge", do, "charge")
        await ctx.sleep("pause", DAY)
        await flaky("between steps", 2)
        return await ctx.step("ship", flaky, "ship")

    retry = aj.Retry(attempts=3, backoff=aj.Fixed(10), max_elapsed=3600)
    finished = await run_to_completion(every_url, handler, retry=retry, timeout=60, expires_in=3600)
    assert (finished.run.result, done.count("charge"), done.count("ship")) == ("ship", 1, 2)


async def test_reschedule_ends_a_sleep(every_url: str) -> None:
    @aj.job("durable:job")
    async def job(ctx: aj.DurableContext) -> str:
        await ctx.sleep("pause", DAY)
        return "awake"

    async with JobHarness(job, store=every_url) as harness:
        handle = await job.dispatch()
        await harness.drain()
        await harness.runtime.runs.reschedule(handle.id, harness.clock.now())
        await harness.drain()
        assert (await handle.run()).result == "awake"


@pytest.mark.slow
@pytest.mark.parametrize("partition_key", ["", "4\x1f\x01"], ids=["current", "exempted by an earlier release"])
async def test_rate_limit_applies_after_a_sleep(every_url: str, partition_key: str) -> None:
    async def handler(ctx: aj.DurableContext, seconds: int) -> None:
        await ctx.sleep("pause", seconds)

    job = define(handler, limits=aj.Rate(1, per=10))
    async with JobHarness(job, store=every_url) as harness:
        handles = [await job.dispatch(seconds) for seconds in (40, 30)]
        await harness.advance(seconds=20)
        move = update(runs).where(runs.c.id.in_([handle.id for handle in handles])).values(partition_key=partition_key)
        await get_store(harness.runtime)._context.database.write(lambda connection: connection.execute(move))
        await harness.advance(seconds=25)
        assert [(await handle.run()).state for handle in handles].count(aj.RunState.SUCCEEDED) == 1
        await harness.advance(seconds=10)
        assert [(await handle.run()).state for handle in handles] == ["succeeded", "succeeded"]


@pytest.mark.slow
async def test_probe_that_sleeps_after_a_successful_step_closes_the_breaker(sqlite_url: str) -> None:
    is_up = False

    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("call", lambda: do("up") if is_up else do("down", OSError()))
        await ctx.sleep("pause", 2 * DAY)

    job = define(handler, retry=aj.Retry(50, aj.Fixed(5)), limits=[aj.Breaker(after=2, of=3, pause=60)])
    async with JobHarness(job, store=sqlite_url) as harness:
        await harness.runtime.dispatch_many([job.envelope() for _ in range(20)])
        await harness.advance(30)
        assert len(done) <= 40  # Without the breaker, each run would have been tried six times.
        is_up = True
        await harness.advance(minutes=5)
    assert done.count("up") == 20


async def test_status_tells_what_a_suspended_run_is_waiting_for(every_url: str) -> None:
    @aj.job("durable:job")
    async def job(ctx: aj.DurableContext, status: str) -> None:
        match status:
            case "sleeping":
                await ctx.sleep("pause", DAY)
            case "awaiting message":
                await ctx.wait_for("approval", Approval)
            case _:
                await ctx.wait_for(await ctx.dispatch("child", note.options(delay=DAY), "child"))

    async with JobHarness(job, note, store=every_url) as harness:
        runs = harness.runtime.runs
        handles = {status: await job.dispatch(status) for status in ("sleeping", "awaiting message", "awaiting run")}
        await harness.advance(hours=1)
        statuses = await runs.statuses(await runs.list(job=job.name))
        for status, handle in handles.items():
            assert (await report(handle.id)).outcomes == ["suspended"]
            assert (await runs.explain(handle.id)).status == statuses[handle.id] == status


async def test_step_keeps_its_return_type_if_a_parameter_type_is_undefined(sqlite_url: str) -> None:
    class Calendar:
        """A type that is not among the globals, like one under `TYPE_CHECKING`."""

    async def book(calendar: Calendar) -> datetime:
        return datetime(2030, 1, 2, tzinfo=UTC)

    async def handler(ctx: aj.DurableContext) -> int:
        return (await ctx.step("book", book, Calendar())).year

    assert (await run_to_completion(sqlite_url, handler)).run.result == 2030


async def test_metadata_of_a_return_type_does_not_change_the_recorded_form(sqlite_url: str) -> None:
    async def download() -> Base64Bytes:
        return b"not Base64"

    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.step("download", download)

    assert (await run_to_completion(sqlite_url, handler)).steps["download"].result == "not Base64"
