"""Durable steps, sleeps and messages: completed work is not repeated."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any
from uuid import uuid4

import pytest
from pydantic import BaseModel, Field, ValidationError
from sqlalchemy import create_engine
from sqlalchemy.orm import Session

import actorjobs as aj
from actorjobs._jobs.dispatch.routing import find_dispatcher
from actorjobs.testing.harness import JobHarness
from tests.support.waiting import TIMEOUT_SECONDS, until

DAY = timedelta(days=1)
RETRY_TWICE = aj.Retry(attempts=3, backoff=aj.Fixed(10))

done: list[str] = []


class Approval(BaseModel):
    by: str


class Declined(Exception):
    def __init__(self, *args: object, code: int = 0) -> None:
        super().__init__(*args)
        self.code = code
        self.unserializable = object()


@dataclass
class Finished:
    """A finished run and the work that was done for it."""

    run: aj.Run
    done: list[str] = field(default_factory=lambda: list(done))


@pytest.fixture(autouse=True)
def _reset() -> None:
    done.clear()


@asynccontextmanager
async def open_harness(url: str, *jobs: Any, **options: Any) -> AsyncGenerator[JobHarness]:
    async with JobHarness(*jobs, store=url, **options) as harness:
        yield harness


async def run_to_completion(url: str, handler: Callable[..., Awaitable[Any]], **options: Any) -> Finished:
    """Run the handler as a job and advance the clock by five days."""
    job = aj.job("steps:job", **{"retry": RETRY_TWICE} | options)(handler)
    async with open_harness(url, job) as harness:
        run = await job.dispatch()
        await harness.advance(days=5)
        return Finished(await run.run())


async def do(name: str, error: Exception | None = None) -> str:
    done.append(name)
    if error is not None:
        raise error
    return name


async def do_slowly(name: str, error: Exception | None = None) -> str:
    await asyncio.sleep(0.01)
    return await do(name, error)


@aj.job("steps:plain")
def plain(ctx: aj.JobContext) -> str:
    here = threading.get_ident()
    count = ctx.step_sync("count", lambda: ctx.attempt)
    is_same = ctx.step_sync("thread", lambda: threading.get_ident() == here)
    ctx.sleep_sync(DAY)
    approval = ctx.wait_for_sync("approval", Approval)
    assert approval is not None
    return f"{count} {'same' if is_same else 'other'} thread, {approval.by}"


@aj.job("steps:isolated", isolation="process")
def isolated(ctx: aj.JobContext) -> str:
    return plain(ctx)


# --- steps -----------------------------------------------------------------------------------------------------------


async def test_step_runs_once(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        paid = await ctx.step("charge", do, "charge")
        await ctx.sleep(DAY)
        if ctx.attempt == 2:
            raise OSError("down")
        return f"{paid}, {await ctx.step('ship', do, 'ship')}"

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.result, finished.done) == ("charge, ship", ["charge", "ship"])


async def test_attempt_limit_applies_per_step(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        for number in range(4):
            name = f"part {number}"
            await ctx.step(name, do, name, OSError("down") if done.count(name) < 2 else None)
        return "ok"

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.result, len(finished.done)) == ("ok", 12)


async def test_caught_step_error_is_raised_again_on_resume(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        try:
            await ctx.step("charge", do, "charge", Declined("no money", 5, code=7))
        except Declined as error:
            await ctx.step(f"notify {error.code}", do, f"notify {error.args}")
        try:
            ada = await ctx.step("ada", Approval.model_validate, {"by": "ada"})
            assert ada == Approval(by="ada") == await ctx.step("again", Approval, by="ada")
            await ctx.step("read", Approval.model_validate, {"of": 1})
        except ValidationError as error:
            [detail] = error.errors()
            name = f"{error.title} {detail['type']} {detail['msg']}"
            await ctx.step(name, do, name)
        await ctx.sleep(DAY)
        return await ctx.step("end", do, "end")

    finished = await run_to_completion(every_url, handler)
    assert finished.done == ["charge", "notify ('no money', 5)", "Approval missing Field required", "end"]


async def test_caught_permanent_error_is_raised_again_on_resume(sqlite_url: str) -> None:
    async def unstorable() -> int:
        done.append("unstorable")
        return "text"  # type: ignore[return-value]

    async def handler(ctx: aj.JobContext) -> str:
        try:
            await ctx.step("charge", do, "charge", aj.Fail("no money"))
        except aj.Fail as error:
            await ctx.step("notify", do, str(error))
        with suppress(aj.Fail):
            await ctx.step("unstorable", unstorable)
        await ctx.sleep(DAY)
        return await ctx.step("end", do, "end")

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.result, finished.done) == ("end", ["charge", "no money", "unstorable", "end"])


async def test_failed_step_does_not_repeat_concurrent_step(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> list[str]:
        error = OSError("down") if ctx.attempt == 1 else None
        return list(await asyncio.gather(ctx.step("bad", do, "bad", error), ctx.step("good", do_slowly, "good")))

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.result, sorted(finished.done)) == (["bad", "good"], ["bad", "bad", "good"])


async def test_error_caught_in_branch_is_raised_again(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        async def branch() -> None:
            with suppress(Declined):
                await asyncio.wait_for(ctx.step("charge", do, "charge", Declined()), 60)
            await asyncio.gather(ctx.step("a", do, "a", Declined()), ctx.step("b", do, "b"), return_exceptions=True)
            await ctx.step("notify", do, "notify")
            await ctx.sleep(DAY, "branch")

        await asyncio.gather(branch(), ctx.sleep(2 * DAY, "other"))

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.state, finished.done) == ("succeeded", ["charge", "a", "b", "notify"])


async def test_error_caught_before_branches_sleep_is_raised_again(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        async def branch(name: str) -> None:
            with suppress(Declined):
                await ctx.step(name, do, name, Declined())

        await branch("first")
        await asyncio.gather(branch("a"), branch("b"), ctx.sleep(DAY, "c"), ctx.sleep(2 * DAY, "d"))

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.state, sorted(finished.done)) == ("succeeded", ["a", "b", "first"])


async def test_unobserved_step_error_does_not_count_as_caught(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        concurrent = asyncio.create_task(ctx.step("concurrent", do, "concurrent", None if done else OSError("down")))
        await ctx.step("first", do_slowly, "first")
        await ctx.step("second", do, "second")
        return await concurrent

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.result, finished.done) == ("concurrent", ["concurrent", "first", "second", "concurrent"])


@pytest.mark.parametrize("is_declined", [False, True])
async def test_branch_starts_no_step_after_handler_fails(sqlite_url: str, *, is_declined: bool) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        async def branch() -> None:
            with suppress(Declined):
                await ctx.step("first", do_slowly, "first", Declined() if is_declined else None)
            await asyncio.sleep(0)
            await ctx.step("second", do_slowly, "second")

        await asyncio.gather(branch(), ctx.step("bad", do, "bad", None if "bad" in done else OSError("down")))

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.state, finished.done.count("second")) == ("succeeded", 1)


async def test_steps_can_be_nested(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        async def outer() -> str:
            return f"({await ctx.step('x', do, 'inner')}, {ctx.idempotency_key.partition('/')[2]})"

        result = await ctx.step("outer", outer) + await ctx.step("x", do, "x")
        await ctx.sleep(DAY)
        return result

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.result, finished.done) == ("(inner, outer)x", ["inner", "x"])


async def test_a_virtual_clock_waits_for_a_step_in_a_thread(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        await ctx.step("compute", time.sleep, 0.3)
        return "done"

    job = aj.job("steps:compute")(handler)
    async with open_harness(sqlite_url, job) as harness:
        run = await job.dispatch()
        await harness.advance(1)
        assert (await run.run()).result == "done"


async def test_step_name_can_be_reused_in_loop(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> list[str]:
        results: list[str] = []
        for number in range(3):
            results.append(await ctx.step("x", do, f"x{number}"))
            await ctx.sleep(DAY)
        return results

    finished = await run_to_completion(every_url, handler)
    assert finished.run.result == finished.done == ["x0", "x1", "x2"]


@pytest.mark.parametrize("mistake", ["concurrent same name", "sleep in a step", "bad name", "bad result"])
async def test_rejects_invalid_step_usage(sqlite_url: str, mistake: str) -> None:
    async def number() -> int:
        return int.__new__(int, 1) if mistake != "bad result" else "text"  # type: ignore[return-value]

    async def handler(ctx: aj.JobContext) -> None:
        match mistake:
            case "concurrent same name":
                await asyncio.gather(ctx.step("x", do_slowly, "x"), ctx.step("x", do_slowly, "x"))
            case "sleep in a step":
                await ctx.step("x", ctx.sleep, 100)
            case "bad name":
                await ctx.step("x/y", number)
            case _:
                await ctx.step("x", number)

    finished = await run_to_completion(sqlite_url, handler, retry=aj.Retry(attempts=1))
    messages = {
        "concurrent same name": "Two steps named 'x' are running concurrently",
        "sleep in a step": "A step cannot sleep",
        "bad name": "must not contain '(', '/', or '#'",
        "bad result": "its result cannot be stored",
    }
    assert messages[mistake] in finished.run.errors[-1].message


async def test_renamed_step_matches_its_old_name(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> list[str]:
        results = [
            await ctx.step("pay" if ctx.attempt == 1 else ("charge", "pay"), do, f"{number}") for number in (1, 2)
        ]
        await ctx.sleep(DAY)
        return results

    finished = await run_to_completion(every_url, handler)
    assert finished.run.result == finished.done == ["1", "2"]


@pytest.mark.parametrize("how", ["retry", "replay"])
async def test_from_step_repeats_that_step_and_later_steps(every_url: str, how: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        await ctx.step("charge", do, "charge")
        approval = await ctx.wait_for("approval", Approval)
        await ctx.step("pack", do, "pack")
        await ctx.step("ship", do, "ship", OSError("down") if "ship" not in done else None)
        assert approval is not None
        return approval.by

    job = aj.job("steps:job", retry=aj.Retry(attempts=1))(handler)
    async with open_harness(every_url, job) as harness:
        runs = harness.runtime.runs
        for step, again in (("pack", ["pack", "ship"]), ("charge", ["charge", "pack", "ship"])):
            done.clear()
            run: Any = await job.dispatch()
            await harness.advance(1)
            await runs.send(run.id, "approval", Approval(by="ada"))
            await harness.advance(1)
            assert ((await run.run()).state, done) == ("dead_lettered", ["charge", "pack", "ship"])
            with pytest.raises(aj.InvalidOption, match="has no step 'send'"):
                await getattr(runs, how)(run.id, from_step="send")
            new = await getattr(runs, how)(run.id, from_step=step)
            await harness.advance(1)
            assert ((await runs.get(new.id)).result, done[3:]) == ("ada", again)


async def test_a_dispatch_is_a_step(every_url: str) -> None:
    async def sent(name: str) -> None:
        done.append(name)

    mail = aj.job("steps:mail")(sent)

    async def handler(ctx: aj.JobContext) -> bool:
        first = await ctx.dispatch(mail, "before the first step")
        await ctx.sleep(DAY)
        second = await ctx.dispatch(mail, "after it")
        await ctx.sleep(DAY)
        return first.id != second.id

    job = aj.job("steps:job")(handler)
    async with open_harness(every_url, job, mail) as harness:
        run = await job.dispatch()
        await harness.advance(days=3)
        assert ((await run.run()).result, done) == (True, ["before the first step", "after it"])


# --- sleeping --------------------------------------------------------------------------------------------------------


async def test_branches_continue_while_another_sleeps(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> list[str]:
        async def sleeps() -> str:
            await ctx.sleep(DAY)
            return await ctx.step("after", do, "after")

        async def works() -> str:
            return await ctx.step("one", do_slowly, "one") + await ctx.step("two", do_slowly, "two")

        return list(await asyncio.gather(sleeps(), works()))

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.result, finished.done, finished.run.attempt) == (
        ["after", "onetwo"],
        ["one", "two", "after"],
        2,
    )


async def test_reschedule_interrupts_sleep(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        await ctx.sleep(DAY)
        return "awake"

    job = aj.job("steps:sleeper")(handler)
    async with open_harness(every_url, job) as harness:
        run = await job.dispatch()
        await harness.drain()
        await harness.runtime.runs.reschedule(run.id, harness.clock.now())
        await harness.drain()
        assert (await run.run()).result == "awake"


async def test_a_run_with_steps_is_not_replaced(every_url: str) -> None:
    async def handler(ctx: aj.JobContext, text: str, doc: int = 1) -> str:
        await ctx.step("charge", do, text)
        await ctx.sleep(DAY)
        return await ctx.step("ship", do, text)

    rules = aj.Unique(("doc",), while_="queued", on_conflict="replace"), aj.Unique(("doc",), on_conflict="replace")
    for rule, expected in zip(rules, (["1", "2", "1", "2"], ["1", "1"]), strict=True):
        done.clear()
        job = aj.job("steps:unique", unique=rule)(handler)
        async with open_harness(every_url, job) as harness:
            for text in "12":
                await job.dispatch(text)
                await harness.drain()
            await harness.advance(days=2)
            assert done == expected


async def test_a_sleep_passes_through_except_and_finally(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        try:
            await ctx.sleep(DAY)
        except Exception:
            done.append("except")
        finally:
            done.append(f"finally {ctx.cancel_reason}")
        return "ok"

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.result, finished.done) == ("ok", ["finally suspended", "finally None"])


async def test_handler_that_swallows_suspension_runs_no_more_steps(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        with suppress(BaseException):
            await ctx.sleep(DAY)
        return await ctx.step("after", do, "after")

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.result, finished.done, finished.run.attempt) == ("after", ["after"], 2)


async def test_sleep_does_not_count_toward_timeout_max_elapsed_or_expiry(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        await ctx.step("charge", do, "charge")
        await ctx.sleep(DAY)
        return await ctx.step("ship", do, "ship", OSError("down") if "ship" not in done else None)

    retry = aj.Retry(attempts=3, backoff=aj.Fixed(10), max_elapsed=3600)
    finished = await run_to_completion(every_url, handler, retry=retry, timeout=60, expires_in=3600)
    assert (finished.run.result, finished.done) == ("ship", ["charge", "ship", "ship"])


async def test_resuming_does_not_count_against_rate_limit(every_url: str) -> None:
    limits = [
        aj.Rate(1, per=3600, key="starts"),
        aj.Rate(2, per=3600),
        aj.Rate(1, per=3600, key="customer", by="n"),
        aj.Concurrency(1, key="api"),
    ]

    async def handler(ctx: aj.JobContext, n: int) -> None:
        for _ in range(3):
            await ctx.sleep(60)

    job = aj.job("steps:limited", limits=limits)(handler)
    async with open_harness(every_url, job) as harness:
        runs = [await job.dispatch(n) for n in range(2)]
        await harness.advance(minutes=10)
        assert [(await run.run()).state for run in runs] == ["succeeded", "queued"]
        await harness.advance(minutes=61)
        assert [(await run.run()).state for run in runs] == ["succeeded", "succeeded"]


@pytest.mark.parametrize("job", [plain, isolated], ids=["in a thread", "in a child process"])
async def test_sync_handlers_support_steps(sqlite_url: str, job: Any) -> None:
    async with open_harness(sqlite_url, job) as harness:
        run = await job.dispatch()
        await harness.advance(days=2)
        await harness.runtime.runs.send(run.id, "approval", Approval(by="ada"))
        await harness.drain()
        assert (await run.run()).result == "1 same thread, ada"


# --- messages --------------------------------------------------------------------------------------------------------


async def collect_approvals(ctx: aj.JobContext) -> list[str | None]:
    await ctx.sleep(100)
    approvals = [await ctx.wait_for("m", Approval, timeout=1000) for _ in range(3)]
    return [None if approval is None else approval.by for approval in approvals]


async def test_messages_arrive_in_order(every_url: str) -> None:
    job = aj.job("steps:waits")(collect_approvals)
    async with open_harness(every_url, job) as harness:
        runs = harness.runtime.runs
        run = await job.dispatch()
        await runs.send(run.id, "m", Approval(by="1"))
        await harness.drain()
        for _ in range(2):
            await runs.send(run.id, "m", Approval(by="2"), key="second")
        await harness.advance(101)
        assert [step.name for step in await runs.steps(run.id) if not step.is_finished] == ["sleep()", "wait_for(m)#3"]
        await harness.advance(1001)
        assert (await run.run()).result == ["1", "2", None]
        with pytest.raises(aj.RunStateConflict, match="cannot receive messages"):
            await runs.send(run.id, "m", Approval(by="4"))
        with pytest.raises(aj.RunNotFound):
            await runs.send("unknown", "m")


async def test_a_message_wakes_its_run(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        approval = await ctx.wait_for("approval", Approval)
        return "" if approval is None else approval.by

    job = aj.job("steps:approval")(handler)
    async with open_harness(every_url, job) as harness:
        run = await job.dispatch()
        await harness.advance(days=3)
        await harness.runtime.runs.send(run.id, "approval", Approval(by="ada"))
        await harness.drain()
        assert (await run.run()).result == "ada"


async def test_message_is_sent_only_if_transaction_commits(every_url: str) -> None:
    job = aj.job("steps:waits")(collect_approvals)
    async with open_harness(every_url, job) as harness:
        runs = harness.runtime.runs
        run = await job.dispatch()
        await harness.advance(200)
        explanation = await runs.explain(run.id)
        assert explanation.status == "awaiting message"
        assert "waiting for the message 'm' since" in explanation.reasons[0]
        async with harness.runtime.store.engine.connect() as connection:
            await runs.send(run.id, "m", Approval(by="lost"), tx=connection)
            await connection.rollback()
            await runs.send(run.id, "m", Approval(by="kept"), tx=connection)
            await connection.commit()
        await harness.advance(3000)
        assert (await run.run()).result == ["kept", None, None]


async def test_declared_messages_are_checked_when_they_are_sent(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        approval = await ctx.wait_for("approval", Approval)
        return "" if approval is None else approval.by

    job = aj.job("steps:approval", messages={"approval": Approval})(handler)
    async with open_harness(sqlite_url, job) as harness:
        run = await job.dispatch()
        runs = harness.runtime.runs
        with pytest.raises(aj.PayloadInvalid, match=r"message approval\.by: Field required"):
            await runs.send(run.id, "approval", {"from": "ada"})
        with pytest.raises(
            aj.InvalidOption, match=r"does not declare the message 'aproval'\. Expected one of: approval"
        ):
            await runs.send(run.id, "aproval", Approval(by="ada"))
        await runs.send(run.id, "approval", {"by": "ada"})
        await harness.drain()
        assert (await run.run()).result == "ada"
    with pytest.raises(aj.InvalidOption, match="messages must map message names to types"):
        aj.job("steps:approval", messages=["approval"])(handler)  # type: ignore[arg-type]


async def test_a_handler_waits_only_for_declared_messages(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        await ctx.wait_for("aproval", Approval)

    finished = await run_to_completion(sqlite_url, handler, messages={"approval": Approval})
    assert finished.run.state == "dead_lettered"
    assert "does not declare the message 'aproval'" in finished.run.errors[-1].message


async def test_messages_can_be_sent_from_other_threads(sqlite_url: str) -> None:
    job = aj.job("steps:waits")(collect_approvals)
    async with open_harness(sqlite_url, job) as harness:
        run = await job.dispatch()
        runs = harness.runtime.runs
        engine = create_engine(sqlite_url)

        def send() -> None:
            runs.send_sync(run.id, "m", Approval(by="1"))
            with Session(engine) as session:
                runs.send_sync(run.id, "m", Approval(by="lost"), tx=session)
                session.rollback()
                runs.send_sync(run.id, "m", Approval(by="2"), tx=session)
                session.commit()

        await asyncio.to_thread(send)
        engine.dispose()
        with pytest.raises(aj.InvalidOption, match="Use `await` instead"):
            runs.send_sync(run.id, "m")
        await harness.advance(3000)
        assert (await run.run()).result == ["1", "2", None]


async def test_rejects_invalid_message_key_or_name(sqlite_url: str) -> None:
    job = aj.job("steps:waits")(collect_approvals)
    async with open_harness(sqlite_url, job) as harness:
        run = await job.dispatch()
        runs = harness.runtime.runs
        invalid: list[Any] = [7, uuid4(), b"x", "", "\ud800", "x" * 300]
        for value in invalid:
            with pytest.raises(aj.InvalidOption, match="Expected key to"):
                await runs.send(run.id, "m", Approval(by="ada"), key=value)
            with pytest.raises(aj.InvalidOption, match="Expected the message name to"):
                await runs.send(run.id, value, Approval(by="ada"))


async def test_a_declared_message_reaches_a_run_of_the_same_transaction(every_url: str) -> None:
    job = aj.job("steps:waits", messages={"m": Approval})(collect_approvals)
    async with open_harness(every_url, job) as harness:
        runs = harness.runtime.runs
        async with harness.runtime.store.engine.begin() as tx:
            run = await job.options(tx=tx).dispatch()
            with pytest.raises(aj.PayloadInvalid):
                await runs.send(run.id, "m", {"from": "ada"}, tx=tx)
            with pytest.raises(aj.RunNotFound):
                await runs.send(str(uuid4()), "m", Approval(by="ada"), tx=tx)
            await runs.send(run.id, "m", Approval(by="ada"), tx=tx)
        await harness.advance(days=1)
        assert (await run.run()).result == ["ada", None, None]


@pytest.mark.parametrize("action", ["end", "checkpoint", "wait"])
async def test_open_transaction_with_message_blocks_only_its_run(
    any_url: str, action: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._engine.group_commit.LOCKED_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr("actorjobs._worker.steps.LOCKED_SECONDS", TIMEOUT_SECONDS)
    started: set[str] = set()
    writing: set[str] = set()
    may_continue = {name: asyncio.Event() for name in ("locked", "other")}

    @aj.job("steps:held")
    async def job(ctx: aj.JobContext, name: str) -> list[int | None]:
        started.add(name)
        await may_continue[name].wait()
        writing.add(name)
        if action == "checkpoint":
            await ctx.checkpoint(page=1)
        return [await ctx.wait_for("m", int) for _ in range(3 if action == "wait" else 0)]

    async with aj.Runtime(store=any_url, jobs=[job]) as runtime:
        locked = await job.dispatch("locked")
        other = await job.dispatch("other")
        await until(lambda: len(started) == 2)
        async with asyncio.timeout(TIMEOUT_SECONDS), runtime.store.engine.begin() as tx:
            await runtime.runs.send(locked.id, "m", 1, tx=tx)
            sends = [asyncio.create_task(runtime.runs.send(locked.id, "m", number)) for number in (2, 3)]
            may_continue["locked"].set()
            await until(lambda: "locked" in writing)
            async with runtime.store.engine.begin() as short:  # This run must not wait for the long transaction.
                await runtime.runs.send(other.id, "m", 4, tx=short)
                sends += [asyncio.create_task(runtime.runs.send(other.id, "m", number)) for number in (5, 6)]
                may_continue["other"].set()
                await until(lambda: "other" in writing)
                with pytest.raises(aj.RunNotFound):  # By now, the earlier messages have been attempted.
                    await runtime.runs.send(str(uuid4()), "m", 0)
            assert await other.result() == ([4, 5, 6] if action == "wait" else [])
            assert (await locked.run()).state == "running"
        await asyncio.gather(*sends, return_exceptions=action != "wait")  # Otherwise, the run may finish first.
        assert await locked.result(TIMEOUT_SECONDS) == ([1, 2, 3] if action == "wait" else [])
        assert {attempt.outcome for attempt in await runtime.runs.attempts(locked.id)} <= {"suspended", "succeeded"}


async def test_unsuspended_run_receives_local_messages_immediately(sqlite_url: str) -> None:
    @aj.job("steps:stays")
    async def job(ctx: aj.JobContext) -> list[int | None]:
        return [await ctx.wait_for("m", int, timeout=1) for _ in range(2)]

    async with asyncio.timeout(TIMEOUT_SECONDS), open_harness(sqlite_url, job) as harness:
        run = await job.dispatch()
        for number in (1, 2):
            await harness.drain()
            await harness.runtime.runs.send(run.id, "m", number)
        assert await run.result() == [1, 2]  # The clock has not advanced.


async def test_locked_run_is_notified_later_that_awaited_run_finished(any_url: str) -> None:
    child = aj.job("steps:child")(sleep_one_day)

    @aj.job("steps:parent")
    async def parent(ctx: aj.JobContext, name: str) -> None:
        with suppress(aj.RunFailed):
            await ctx.wait_for(children[name])

    async with asyncio.timeout(TIMEOUT_SECONDS), open_harness(any_url, parent, child) as harness:
        runtime = harness.runtime
        children = {name: await child.dispatch() for name in ("locked", "other")}
        locked = await parent.dispatch("locked")
        other = await parent.dispatch("other")
        await harness.advance(0)
        async with runtime.store.engine.begin() as tx:
            await runtime.runs.send(locked.id, "m", 1, tx=tx)
            await children["locked"].cancel()
            await children["other"].cancel()
            await other.result()
        await locked.result()  # The clock has not advanced, so no sweep is involved.


async def sleep_one_day(ctx: aj.JobContext) -> None:
    await ctx.sleep(DAY)


async def test_send_times_out_if_run_stays_locked(any_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._worker.steps.LOCKED_SECONDS", 0.02)
    job = aj.job("steps:waits")(collect_approvals)
    async with aj.Runtime(store=any_url, jobs=[job]).client() as runtime:
        run = await job.dispatch()
        async with runtime.store.engine.begin() as tx:
            await runtime.runs.send(run.id, "m", 1, tx=tx)
            with pytest.raises(aj.StoreUnavailable, match="The run is locked by another open transaction"):
                await runtime.runs.send(run.id, "m", 2)


async def test_declared_message_reaches_run_of_same_sync_transaction(sqlite_url: str) -> None:
    job = aj.job("steps:waits", messages={"m": Approval})(collect_approvals)
    async with open_harness(sqlite_url, job) as harness:
        engine = create_engine(sqlite_url)

        def send() -> aj.RunHandle[Any]:
            with engine.begin() as tx:
                run = job.options(tx=tx).dispatch_sync()
                harness.runtime.runs.send_sync(run.id, "m", Approval(by="ada"), tx=tx)
            return run

        run = await asyncio.to_thread(send)
        engine.dispose()
        await harness.advance(days=1)
        assert (await run.run()).result == ["ada", None, None]


async def test_first_message_stays_first_after_resume(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        tasks = {name: asyncio.create_task(ctx.wait_for(name, int)) for name in ("no", "yes")}
        ready, pending = await asyncio.wait(tasks.values(), return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        done.append(" and ".join(name for name, task in tasks.items() if task in ready))
        await ctx.sleep(DAY)
        return f"{done[-1]}, then {await ctx.wait_for('no', int, timeout=10)}"

    job = aj.job("steps:first")(handler)
    for sent_together in (False, True):
        done.clear()
        async with open_harness(every_url, job) as harness:
            runs = harness.runtime.runs
            run = await job.dispatch()
            if not sent_together:
                await harness.drain()
            await runs.send(run.id, "yes", 1)
            if not sent_together:
                await harness.advance(60)
            await runs.send(run.id, "no", 2)
            await harness.advance(days=2)
            assert (await run.run()).result == "yes, then 2"
            assert set(done) == {"yes"}


@pytest.mark.parametrize("ending", ["succeeds", "fails", "is canceled", "already finished"])
async def test_a_run_waits_for_another_without_a_slot(every_url: str, ending: str) -> None:
    async def child() -> int:
        if ending == "fails":
            raise OSError("down")
        return 7

    other = aj.job("steps:child", retry=aj.Retry(attempts=1))(child)

    async def handler(ctx: aj.JobContext) -> str:
        run = await ctx.dispatch(other.options(delay=0 if ending == "already finished" else DAY))
        if ending == "already finished":
            await ctx.sleep(DAY)
        try:
            first = await ctx.wait_for(run, timeout=10)
            return f"{first} {await ctx.wait_for(run)}"
        except aj.RunFailed as error:
            return error.state

    job = aj.job("steps:parent")(handler)
    async with open_harness(every_url, job, other, queues={"default": 1}) as harness:
        run = await job.dispatch()
        await harness.advance(hours=1)
        if ending == "is canceled":
            [waiting] = await harness.runtime.runs.list(job=other.name)
            await harness.runtime.runs.cancel(waiting.id)
        await harness.advance(days=2)
        expected = {
            "succeeds": "None 7",
            "fails": "dead_lettered",
            "is canceled": "canceled",
            "already finished": "7 7",
        }
        assert (await run.run()).result == expected[ending]


# --- concurrent branches ----------------------------------------------------------------------------------------------


async def test_messages_sent_together_complete_all_waits(sqlite_url: str) -> None:
    names = ["ada", "bob", "cem", "dan"]

    async def handler(ctx: aj.JobContext) -> list[str | None]:
        return list(await asyncio.gather(*(ctx.wait_for(name, str) for name in names)))

    job = aj.job("steps:together")(handler)
    async with open_harness(sqlite_url, job) as harness:
        run = await job.dispatch()
        await harness.advance(60)
        for name in reversed(names):
            await harness.runtime.runs.send(run.id, name, name)
        await harness.advance(60)
        assert (await run.run()).result == names


async def test_message_survives_cancellation_of_waiting_task(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> list[Any]:
        waits = [asyncio.create_task(ctx.wait_for(name, str)) for name in ("cancel", "change")]
        first, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for task in pending:
            task.cancel()
        await ctx.step("note", do, "note")
        return [first.pop().result(), await ctx.wait_for("change", str, timeout=3600)]

    job = aj.job("steps:first")(handler)
    async with open_harness(sqlite_url, job) as harness:
        run = await job.dispatch()
        await harness.advance(60)
        for name, text in (("cancel", "no"), ("change", "to red")):
            await harness.runtime.runs.send(run.id, name, text)
        await harness.advance(hours=2)
        assert (await run.run()).result == ["no", "to red"]


async def test_a_branch_reminds_while_the_handler_waits(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str | None:
        async def remind() -> None:
            while True:
                await ctx.sleep(3600)
                await ctx.step("remind", do, "remind")

        reminding = asyncio.create_task(remind())
        reply = await ctx.wait_for("reply", str, timeout=4.5 * 3600)
        reminding.cancel()
        return reply

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.state, finished.done) == ("succeeded", ["remind"] * 4)


async def test_step_canceled_by_handler_is_not_repeated(every_url: str) -> None:
    async def never(name: str) -> None:
        await do(name)
        await asyncio.Event().wait()

    async def time_out(deadline: asyncio.Timeout) -> None:
        deadline.reschedule(asyncio.get_running_loop().time())
        await never("slow")

    async def handler(ctx: aj.JobContext) -> str:
        with suppress(TimeoutError):
            # The first attempt times out only after the step has started.
            async with asyncio.timeout(None if ctx.attempt == 1 else 0.01) as deadline:
                await ctx.step("slow", time_out, deadline)
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(ctx.step("concurrent", never, "concurrent"))
                tasks.create_task(ctx.step("declined", do_slowly, "declined", Declined()))
        await ctx.sleep(DAY)
        return await ctx.step("end", do, "end")

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.result, finished.done) == ("end", ["slow", "concurrent", "declined", "end"])


async def test_step_canceled_at_start_does_not_hold_slot(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> int:
        reminding = asyncio.create_task(ctx.sleep(2 * DAY, "remind"))
        await asyncio.sleep(0.01)  # This is well before the virtual clock advances.
        step = asyncio.create_task(ctx.step("never", do, "never"))
        await asyncio.sleep(0)
        step.cancel()
        await ctx.sleep(DAY)
        reminding.cancel()
        return ctx.attempt

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.result, finished.done) == (2, [])


async def test_attempts_are_exhausted_after_wait_times_out(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        if await ctx.wait_for("approval", str, timeout=3600) is None:
            await ctx.step("refund", do, "refund", OSError("down"))

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.state, len(finished.done)) == ("dead_lettered", 3)


async def test_rejects_step_with_unserializable_result_type(sqlite_url: str) -> None:
    async def connect() -> asyncio.Event:
        return asyncio.Event()

    async def handler(ctx: aj.JobContext) -> None:
        await ctx.step("connect", connect)

    finished = await run_to_completion(sqlite_url, handler)
    message = finished.run.errors[-1].message
    assert "Invalid step 'connect': Cannot serialize the type declared for result as JSON" in message


# --- transactions, races and deployments -----------------------------------------------------------------------------


def engine() -> Any:
    return find_dispatcher("steps:job").store.engine


@pytest.fixture
def handler_does_io(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the virtual clock from advancing while a handler awaits a slow database."""
    monkeypatch.setattr("actorjobs._worker.idle.STALLED_SECONDS", 60)


@pytest.mark.usefixtures("handler_does_io")
async def test_rolled_back_step_is_retried_with_its_own_attempts(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        async def book(name: str) -> None:
            async with engine().begin() as tx:
                await ctx.record_step_in(tx)  # This must precede any other write.
                await do(name, None if name in done else Declined())

        for name in "abcd":
            await ctx.step(name, book, name)

    finished = await run_to_completion(every_url, handler)
    assert (finished.run.state, "".join(finished.done)) == ("succeeded", "aabbccdd")


@pytest.mark.usefixtures("handler_does_io")
async def test_a_step_may_catch_its_own_rollback(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        async def book() -> str:
            with suppress(Declined):
                async with engine().begin() as tx:
                    await ctx.record_step_in(tx, "booked")
                    await do("book", Declined())
            return "declined"

        done.append(await ctx.step("book", book))
        await ctx.sleep(DAY)

    assert (await run_to_completion(every_url, handler)).done == ["book", "declined", "declined"]


@aj.job("steps:note")
async def note(text: str) -> str:
    return await do(text)


async def test_transactional_and_named_dispatches_happen_once(every_url: str) -> None:
    @aj.job("steps:job")
    async def job(ctx: aj.JobContext) -> str | None:
        if ctx.attempt > 1:  # Simulate a new release of the handler.
            added = await ctx.step("added", ctx.dispatch, note, "added")
        async with engine().begin() as tx:
            await note.options(tx=tx).dispatch("old")
        await ctx.sleep(DAY)
        await ctx.sleep(DAY)
        return await ctx.wait_for(added)

    async with open_harness(every_url, job, note) as harness:
        run = await job.dispatch()
        await harness.advance(days=3)
        assert ((await run.run()).result, done) == ("added", ["old", "added"])


async def first_of(*waits: Awaitable[Any]) -> Any:
    [first], others = await asyncio.wait(list(map(asyncio.ensure_future, waits)), return_when=asyncio.FIRST_COMPLETED)
    for other in others:
        other.cancel()
    return first.result()


async def test_canceled_waits_keep_the_order_of_messages(every_url: str) -> None:
    @aj.job("steps:job")
    async def job(ctx: aj.JobContext) -> None:
        received = [await first_of(ctx.wait_for("a", str), ctx.wait_for("b", str)) for _ in range(6)]
        done.append("".join(received))
        await ctx.sleep(DAY)

    async with open_harness(every_url, job) as harness:
        run = await job.options(delay=60).dispatch()
        for number, name in enumerate("ababba"):
            await harness.runtime.runs.send(run.id, name, str(number), key=str(number))
        await harness.advance(days=2)
        await harness.runtime.runs.send(run.id, "a", "0", key="0")  # The key was already delivered, so this succeeds.
    assert done == ["012345", "012345"]


@pytest.mark.parametrize(("hours", "first"), [(1, "yes"), (30, None)])
async def test_race_between_message_and_sleep_is_deterministic(sqlite_url: str, hours: int, first: str | None) -> None:
    @aj.job("steps:job")
    async def job(ctx: aj.JobContext) -> None:
        done.append(await first_of(ctx.sleep(DAY, "deadline"), ctx.wait_for("reply", str)))
        await ctx.sleep(2 * DAY)

    async with open_harness(sqlite_url, job) as harness:
        run = await job.dispatch()
        await harness.advance(hours=hours)
        await harness.runtime.runs.send(run.id, "reply", "yes")
        await harness.advance(days=5)
    assert done == [first, first]


async def test_steps_inside_steps_can_be_renamed(sqlite_url: str, caplog: pytest.LogCaptureFixture) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        is_old = ctx.attempt == 1

        async def outer() -> None:
            await ctx.step("pay" if is_old else ("charge", "pay"), do, "pay")
            await do("outer", Declined() if is_old else None)

        await ctx.step("greet" if is_old else "welcome", do, "greet")
        await ctx.step("old" if is_old else ("new", "old"), outer)

    assert (await run_to_completion(sqlite_url, handler)).done == ["greet", "pay", "outer", "greet", "outer"]
    assert "no longer uses: greet. " in caplog.text


async def test_replay_can_start_at_failed_step(sqlite_url: str) -> None:
    @aj.job("steps:job", retry=aj.Retry(attempts=1))
    async def job(ctx: aj.JobContext) -> None:
        await ctx.step("charge", do, "charge")
        await ctx.step("ship", do, "ship", None if "ship" in done else Declined())

    async with open_harness(sqlite_url, job) as harness:
        run = await job.dispatch()
        await harness.drain()
        [finding] = [finding for finding in await harness.runtime.diagnose() if finding.check == "dead letters"]
        assert "runs retry --error" in finding.advice  # A plain replay would charge again.
        await harness.runtime.runs.replay(run.id, from_step="ship")
        await harness.drain()
    assert done == ["charge", "ship", "ship"]


async def test_caught_exception_group_is_raised_again(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        try:
            await ctx.step("read", do, "read", ExceptionGroup("files", [FileNotFoundError(2, "missing", "a.csv")]))
        except* FileNotFoundError as group:
            done.append(group.exceptions[0].filename)
        await ctx.sleep(DAY)

    assert (await run_to_completion(sqlite_url, handler)).done == ["read", "a.csv", "a.csv"]


class Card(BaseModel):
    pin: str = Field("pin-4711", repr=False)


@pytest.mark.parametrize("isolation", [None, "process"])
async def test_errors_do_not_show_the_secrets_of_steps_and_messages(sqlite_url: str, isolation: str | None) -> None:
    job = leak_secrets_isolated if isolation else leak_secrets
    async with aj.Runtime(store=sqlite_url, jobs=[job]) as runtime:
        run = await job.dispatch()
        await runtime.runs.send(run.id, "card", Card(pin="pin-0815"))
        errors = (await runtime.runs.wait(run.id, TIMEOUT_SECONDS)).errors
    assert {error.message for error in errors} == {"•••••• is not ••••••"}


@aj.job("steps:leak-secrets", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0)))
async def leak_secrets(ctx: aj.JobContext) -> None:
    raise Declined(f"{(await ctx.step('card', Card)).pin} is not {(await ctx.wait_for('card', Card)).pin}")


@aj.job("steps:leak-secrets-isolated", retry=aj.Retry(attempts=1), isolation="process")
async def leak_secrets_isolated(ctx: aj.JobContext) -> None:
    await leak_secrets(ctx)


async def helper(ctx: aj.JobContext) -> None:
    await ctx.step("in a helper", Approval)


@pytest.mark.parametrize("name", ["old", "order 7", "in a helper", "removed"])
async def test_check_pending_finds_steps_however_they_are_named(sqlite_url: str, name: str) -> None:
    @aj.job("steps:job")
    async def before(ctx: aj.JobContext) -> None:
        await ctx.step(name, do, "a text")
        await ctx.dispatch(note, "child")
        await ctx.sleep(DAY)

    @aj.job("steps:job")
    async def after(ctx: aj.JobContext) -> None:
        await ctx.step(("new", "old"), Approval)
        await ctx.step(f"order {ctx.attempt}", Approval)
        await helper(ctx)

    async with open_harness(sqlite_url, before, note) as harness:
        run = await before.dispatch()
        await harness.drain()
        assert not (await harness.runtime.runs.list(search=run.id[-8:])).runs  # The child's key contains the ID.
    async with aj.Runtime(store=sqlite_url, jobs=[after]).client() as runtime:
        report = await runtime.check_pending()
    names = [runs.reason.partition(":")[0] for runs in report.incompatible]
    assert (names, report.unchecked) == (([], {"steps:job": [name]}) if name == "removed" else ([name], {}))


async def test_retried_step_can_dispatch_different_runs(sqlite_url: str) -> None:
    @aj.job("steps:job", retry=RETRY_TWICE)
    async def job(ctx: aj.JobContext) -> None:
        async def mail() -> None:
            for name in "ab" if ctx.attempt == 1 else "cbd":
                await note.dispatch(name)
            if ctx.attempt == 1:
                raise Declined

        await ctx.step("mail", mail)
        await note.dispatch(f"attempt {ctx.attempt}")  # Between steps, this counts as the same dispatch.
        await ctx.sleep(DAY)

    async with open_harness(sqlite_url, job, note) as harness:
        await job.dispatch()
        await harness.advance(days=2)
    assert sorted(done) == ["a", "attempt 2", "b", "c", "d"]


async def test_a_handler_with_a_checkpoint_dispatches_each_page_once(sqlite_url: str) -> None:
    @aj.job("steps:latest", unique=aj.Unique(while_="queued", on_conflict="replace"))
    async def latest() -> None:
        await do("latest")

    @aj.job("steps:job")
    async def job(ctx: aj.JobContext) -> None:
        await ctx.step("login", do, "login")
        await latest.dispatch()
        if (page := ctx.state.get("page", 0)) < 3:
            await note.dispatch(str(page))
            await ctx.checkpoint(page=page + 1)
            raise aj.Snooze(60)

    async with open_harness(sqlite_url, job, note, latest) as harness:
        await job.dispatch()
        await harness.advance(days=1)
    assert sorted(done) == ["0", "1", "2", "latest", "login"]


async def test_a_child_has_the_same_key_in_a_replay_and_keeps_its_secrets(sqlite_url: str) -> None:
    @aj.job("steps:card")
    async def card(ctx: aj.JobContext) -> Card:
        done.append(ctx.idempotency_key)
        return Card()

    @aj.job("steps:job")
    async def job(ctx: aj.JobContext) -> None:
        raise aj.Fail((await ctx.wait_for(await ctx.step("card", card.dispatch))).pin)

    async with open_harness(sqlite_url, job, card) as harness:
        run = await job.dispatch()
        await harness.advance(60)
        assert (await run.run()).errors[-1].message == "••••••"
        await harness.runtime.runs.replay(run.id)
        await harness.advance(60)
    assert done == [done[0]] * 2


async def test_suspended_runs_are_distinguished_from_snoozed_runs(every_url: str) -> None:
    @aj.job("steps:job")
    async def job(ctx: aj.JobContext, action: str) -> None:
        match action:
            case "sleep":
                await ctx.sleep(DAY)
            case "wait for message":
                await ctx.wait_for("approval", Approval)
            case "wait for run":
                await ctx.wait_for(await ctx.dispatch(note.options(delay=DAY), "child"))
            case _:
                raise aj.Snooze(DAY)

    expected = {
        "sleep": (aj.Outcome.SUSPENDED, "sleeping"),
        "wait for message": (aj.Outcome.SUSPENDED, "awaiting message"),
        "wait for run": (aj.Outcome.SUSPENDED, "awaiting run"),
        "snooze": (aj.Outcome.SNOOZED, "not due"),
    }
    async with open_harness(every_url, job, note) as harness:
        runs = harness.runtime.runs
        handles = {action: await job.dispatch(action) for action in expected}
        await harness.advance(hours=1)
        statuses = await runs.statuses(await runs.list(job=job.name))
        for action, (outcome, status) in expected.items():
            run_id = handles[action].id
            assert [attempt.outcome for attempt in await runs.attempts(run_id)] == [outcome], action
            assert (await runs.explain(run_id)).status == status, action
            assert statuses[run_id] == status, action
