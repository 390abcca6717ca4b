"""Steps, sleeps and messages: what a handler has done is not done again."""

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
TWICE = aj.Retry(attempts=3, backoff=aj.Fixed(10))

done: list[str] = []


class Approval(BaseModel):
    by: str


class Declined(Exception):
    def __init__(self, *args: object, code: int = 0) -> None:
        super().__init__(*args)
        self.code = code
        self.said = object()


@dataclass
class Ended:
    """How a run has ended, and what was done for it."""

    run: aj.Run
    done: list[str] = field(default_factory=lambda: [*done])


@pytest.fixture(autouse=True)
def _begin() -> None:
    done.clear()


@asynccontextmanager
async def performing(url: str, *jobs: Any, **options: Any) -> AsyncGenerator[JobHarness]:
    async with JobHarness(*jobs, store=url, **options) as harness:
        yield harness


async def ended(url: str, handler: Callable[..., Awaitable[Any]], **options: Any) -> Ended:
    """Perform this handler, for as many days as it takes."""
    job = aj.job("steps:job", **{"retry": TWICE} | options)(handler)
    async with performing(url, job) as harness:
        run = await job.dispatch()
        await harness.advance(days=5)
        return Ended(await run.run())


async def do(name: str, error: Exception | None = None) -> str:
    done.append(name)
    if error is not None:
        raise error
    return name


async def slowly(name: str, error: Exception | None = None) -> str:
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


async def test_a_step_is_done_once(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        paid = await ctx.step("charge", do, "charge")
        await ctx.sleep(DAY)
        if ctx.attempt == 2:
            raise OSError("down")
        return f"{paid}, {await ctx.step('ship', do, 'ship')}"

    found = await ended(every_url, handler)
    assert (found.run.result, found.done) == ("charge, ship", ["charge", "ship"])


async def test_the_attempts_count_for_each_step(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        for number in range(4):
            name = f"part {number}"
            await ctx.step(name, do, name, OSError("down") if done.count(name) < 2 else None)
        return "ok"

    found = await ended(every_url, handler)
    assert (found.run.result, len(found.done)) == ("ok", 12)


async def test_an_error_that_was_caught_comes_again(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        try:
            await ctx.step("charge", do, "charge", Declined("no money", 5, code=7))
        except Declined as error:
            await ctx.step(f"tell {error.code}", do, f"tell {error.args}")
        try:
            ada = await ctx.step("ada", Approval.model_validate, {"by": "ada"})
            assert ada == Approval(by="ada") == await ctx.step("again", Approval, by="ada")
            await ctx.step("read", Approval.model_validate, {"of": 1})
        except ValidationError as error:
            [problem] = error.errors()
            name = f"{error.title} {problem['type']} {problem['msg']}"
            await ctx.step(name, do, name)
        await ctx.sleep(DAY)
        return await ctx.step("end", do, "end")

    found = await ended(every_url, handler)
    assert found.done == ["charge", "tell ('no money', 5)", "Approval missing Field required", "end"]


async def test_a_final_error_that_was_caught_comes_again(sqlite_url: str) -> None:
    async def unkept() -> int:
        done.append("unkept")
        return "text"  # type: ignore[return-value]

    async def handler(ctx: aj.JobContext) -> str:
        try:
            await ctx.step("charge", do, "charge", aj.Fail("no money"))
        except aj.Fail as error:
            await ctx.step("tell", do, str(error))
        with suppress(aj.Fail):
            await ctx.step("unkept", unkept)
        await ctx.sleep(DAY)
        return await ctx.step("end", do, "end")

    found = await ended(sqlite_url, handler)
    assert (found.run.result, found.done) == ("end", ["charge", "no money", "unkept", "end"])


async def test_when_one_of_two_fails_the_other_is_not_repeated(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> list[str]:
        error = OSError("down") if ctx.attempt == 1 else None
        return [*await asyncio.gather(ctx.step("bad", do, "bad", error), ctx.step("good", slowly, "good"))]

    found = await ended(every_url, handler)
    assert (found.run.result, sorted(found.done)) == (["bad", "good"], ["bad", "bad", "good"])


async def test_an_error_that_a_branch_has_caught_comes_again(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        async def branch() -> None:
            with suppress(Declined):
                await asyncio.wait_for(ctx.step("charge", do, "charge", Declined()), 60)
            await asyncio.gather(ctx.step("a", do, "a", Declined()), ctx.step("b", do, "b"), return_exceptions=True)
            await ctx.step("tell", do, "tell")
            await ctx.sleep(DAY, "branch")

        await asyncio.gather(branch(), ctx.sleep(2 * DAY, "other"))

    found = await ended(sqlite_url, handler)
    assert (found.run.state, found.done) == ("succeeded", ["charge", "a", "b", "tell"])


async def test_an_error_that_was_caught_before_branches_sleep_comes_again(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        async def branch(name: str) -> None:
            with suppress(Declined):
                await ctx.step(name, do, name, Declined())

        await branch("first")
        await asyncio.gather(branch("a"), branch("b"), ctx.sleep(DAY, "c"), ctx.sleep(2 * DAY, "d"))

    found = await ended(sqlite_url, handler)
    assert (found.run.state, sorted(found.done)) == ("succeeded", ["a", "b", "first"])


async def test_an_error_that_nobody_has_seen_is_not_caught(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        beside = asyncio.create_task(ctx.step("beside", do, "beside", None if done else OSError("down")))
        await ctx.step("first", slowly, "first")
        await ctx.step("second", do, "second")
        return await beside

    found = await ended(sqlite_url, handler)
    assert (found.run.result, found.done) == ("beside", ["beside", "first", "second", "beside"])


@pytest.mark.parametrize("is_declined", [False, True])
async def test_a_branch_begins_no_step_after_the_handler_has_failed(sqlite_url: str, *, is_declined: bool) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        async def branch() -> None:
            with suppress(Declined):
                await ctx.step("first", slowly, "first", Declined() if is_declined else None)
            await asyncio.sleep(0)
            await ctx.step("second", slowly, "second")

        await asyncio.gather(branch(), ctx.step("bad", do, "bad", None if "bad" in done else OSError("down")))

    found = await ended(sqlite_url, handler)
    assert (found.run.state, found.done.count("second")) == ("succeeded", 1)


async def test_a_step_within_a_step(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        async def outer() -> str:
            return f"({await ctx.step('x', do, 'inner')}, {ctx.idempotency_key.partition('/')[2]})"

        found = await ctx.step("outer", outer) + await ctx.step("x", do, "x")
        await ctx.sleep(DAY)
        return found

    found = await ended(every_url, handler)
    assert (found.run.result, found.done) == ("(inner, outer)x", ["inner", "x"])


async def test_a_virtual_clock_waits_for_a_step_in_a_thread(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        await ctx.step("compute", time.sleep, 0.3)
        return "done"

    job = aj.job("steps:compute")(handler)
    async with performing(sqlite_url, job) as harness:
        run = await job.dispatch()
        await harness.advance(1)
        assert (await run.run()).result == "done"


async def test_the_same_name_in_a_loop(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> list[str]:
        found: list[str] = []
        for number in range(3):
            found.append(await ctx.step("x", do, f"x{number}"))
            await ctx.sleep(DAY)
        return found

    found = await ended(every_url, handler)
    assert found.run.result == found.done == ["x0", "x1", "x2"]


@pytest.mark.parametrize("what", ["same name at once", "sleep in a step", "bad name", "bad result"])
async def test_what_is_refused(sqlite_url: str, what: str) -> None:
    async def number() -> int:
        return int.__new__(int, 1) if what != "bad result" else "text"  # type: ignore[return-value]

    async def handler(ctx: aj.JobContext) -> None:
        match what:
            case "same name at once":
                await asyncio.gather(ctx.step("x", slowly, "x"), ctx.step("x", slowly, "x"))
            case "sleep in a step":
                await ctx.step("x", ctx.sleep, 100)
            case "bad name":
                await ctx.step("x/y", number)
            case _:
                await ctx.step("x", number)

    found = await ended(sqlite_url, handler, retry=aj.Retry(attempts=1))
    says = {
        "same name at once": "two steps 'x' at once",
        "sleep in a step": "a step cannot sleep",
        "bad name": "none of ( / #",
        "bad result": "its result cannot be kept",
    }
    assert says[what] in found.run.errors[-1].message


async def test_a_renamed_step_knows_its_old_name(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> list[str]:
        found = [await ctx.step("pay" if ctx.attempt == 1 else ("charge", "pay"), do, f"{number}") for number in (1, 2)]
        await ctx.sleep(DAY)
        return found

    found = await ended(every_url, handler)
    assert found.run.result == found.done == ["1", "2"]


@pytest.mark.parametrize("how", ["retry", "replay"])
async def test_steps_are_done_again_from_one_on(every_url: str, how: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        await ctx.step("charge", do, "charge")
        approval = await ctx.wait_for("approval", Approval)
        await ctx.step("pack", do, "pack")
        await ctx.step("ship", do, "ship", OSError("down") if "ship" not in done else None)
        assert approval is not None
        return approval.by

    job = aj.job("steps:job", retry=aj.Retry(attempts=1))(handler)
    async with performing(every_url, job) as harness:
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
    async with performing(every_url, job, mail) as harness:
        run = await job.dispatch()
        await harness.advance(days=3)
        assert ((await run.run()).result, done) == (True, ["before the first step", "after it"])


# --- sleeping --------------------------------------------------------------------------------------------------------


async def test_branches_go_on_beside_one_that_sleeps(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> list[str]:
        async def sleeps() -> str:
            await ctx.sleep(DAY)
            return await ctx.step("after", do, "after")

        async def works() -> str:
            return await ctx.step("one", slowly, "one") + await ctx.step("two", slowly, "two")

        return [*await asyncio.gather(sleeps(), works())]

    found = await ended(every_url, handler)
    assert (found.run.result, found.done, found.run.attempt) == (["after", "onetwo"], ["one", "two", "after"], 2)


async def test_a_person_ends_a_sleep(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        await ctx.sleep(DAY)
        return "awake"

    job = aj.job("steps:sleeper")(handler)
    async with performing(every_url, job) as harness:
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
    for rule, right in zip(rules, (["1", "2", "1", "2"], ["1", "1"]), strict=True):
        done.clear()
        job = aj.job("steps:unique", unique=rule)(handler)
        async with performing(every_url, job) as harness:
            for text in "12":
                await job.dispatch(text)
                await harness.drain()
            await harness.advance(days=2)
            assert done == right


async def test_a_sleep_passes_through_except_and_finally(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        try:
            await ctx.sleep(DAY)
        except Exception:
            done.append("except")
        finally:
            done.append(f"finally {ctx.cancel_reason}")
        return "ok"

    found = await ended(sqlite_url, handler)
    assert (found.run.result, found.done) == ("ok", ["finally sleeping", "finally None"])


async def test_a_handler_that_ignores_its_sleep_does_nothing_more(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        with suppress(BaseException):
            await ctx.sleep(DAY)
        return await ctx.step("after", do, "after")

    found = await ended(sqlite_url, handler)
    assert (found.run.result, found.done, found.run.attempt) == ("after", ["after"], 2)


async def test_neither_timeout_nor_max_elapsed_nor_expiry_count_sleep(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        await ctx.step("charge", do, "charge")
        await ctx.sleep(DAY)
        return await ctx.step("ship", do, "ship", OSError("down") if "ship" not in done else None)

    retry = aj.Retry(attempts=3, backoff=aj.Fixed(10), max_elapsed=3600)
    found = await ended(every_url, handler, retry=retry, timeout=60, expires_in=3600)
    assert (found.run.result, found.done) == ("ship", ["charge", "ship", "ship"])


async def test_to_go_on_is_no_start_for_a_rate(every_url: str) -> None:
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
    async with performing(every_url, job) as harness:
        runs = [await job.dispatch(n) for n in range(2)]
        await harness.advance(minutes=10)
        assert [(await run.run()).state for run in runs] == ["succeeded", "queued"]
        await harness.advance(minutes=61)
        assert [(await run.run()).state for run in runs] == ["succeeded", "succeeded"]


@pytest.mark.parametrize("job", [plain, isolated], ids=["in a thread", "in a child process"])
async def test_plain_functions_have_steps_too(sqlite_url: str, job: Any) -> None:
    async with performing(sqlite_url, job) as harness:
        run = await job.dispatch()
        await harness.advance(days=2)
        await harness.runtime.runs.send(run.id, "approval", Approval(by="ada"))
        await harness.drain()
        assert (await run.run()).result == "1 same thread, ada"


# --- messages --------------------------------------------------------------------------------------------------------


async def waits(ctx: aj.JobContext) -> list[str | None]:
    await ctx.sleep(100)
    found = [await ctx.wait_for("m", Approval, timeout=1000) for _ in range(3)]
    return [None if one is None else one.by for one in found]


async def test_messages_come_in_their_order(every_url: str) -> None:
    job = aj.job("steps:waits")(waits)
    async with performing(every_url, job) as harness:
        runs, run = harness.runtime.runs, await job.dispatch()
        await runs.send(run.id, "m", Approval(by="1"))
        await harness.drain()
        for _ in range(2):
            await runs.send(run.id, "m", Approval(by="2"), key="second")
        await harness.advance(101)
        assert [step.name for step in await runs.steps(run.id) if not step.is_finished] == ["sleep()", "wait_for(m)#3"]
        await harness.advance(1001)
        assert (await run.run()).result == ["1", "2", None]
        with pytest.raises(aj.RunStateConflict, match="nobody will read"):
            await runs.send(run.id, "m", Approval(by="4"))
        with pytest.raises(aj.RunNotFound):
            await runs.send("nobody", "m")


async def test_a_message_wakes_its_run(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        found = await ctx.wait_for("approval", Approval)
        return "" if found is None else found.by

    job = aj.job("steps:approval")(handler)
    async with performing(every_url, job) as harness:
        run = await job.dispatch()
        await harness.advance(days=3)
        await harness.runtime.runs.send(run.id, "approval", Approval(by="ada"))
        await harness.drain()
        assert (await run.run()).result == "ada"


async def test_a_message_in_a_transaction(every_url: str) -> None:
    job = aj.job("steps:waits")(waits)
    async with performing(every_url, job) as harness:
        runs, run = harness.runtime.runs, await job.dispatch()
        await harness.advance(200)
        told = await runs.explain(run.id)
        assert (told.status, "waits for the message 'm' since" in told.reasons[0]) == ("not due", True)
        async with harness.runtime.store.engine.connect() as connection:
            await runs.send(run.id, "m", Approval(by="lost"), tx=connection)
            await connection.rollback()
            await runs.send(run.id, "m", Approval(by="kept"), tx=connection)
            await connection.commit()
        await harness.advance(3000)
        assert (await run.run()).result == ["kept", None, None]


async def test_declared_messages_are_checked_when_they_are_sent(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        found = await ctx.wait_for("approval", Approval)
        return "" if found is None else found.by

    job = aj.job("steps:approval", messages={"approval": Approval})(handler)
    async with performing(sqlite_url, job) as harness:
        run, runs = await job.dispatch(), harness.runtime.runs
        with pytest.raises(aj.PayloadInvalid, match=r"message approval\.by: Field required"):
            await runs.send(run.id, "approval", {"from": "ada"})
        with pytest.raises(aj.InvalidOption, match="waits for no message 'aproval', only for approval"):
            await runs.send(run.id, "aproval", Approval(by="ada"))
        await runs.send(run.id, "approval", {"by": "ada"})
        await harness.drain()
        assert (await run.run()).result == "ada"
    with pytest.raises(aj.InvalidOption, match="messages are types by name"):
        aj.job("steps:approval", messages=["approval"])(handler)  # type: ignore[arg-type]


async def test_a_handler_waits_only_for_declared_messages(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        await ctx.wait_for("aproval", Approval)

    found = await ended(sqlite_url, handler, messages={"approval": Approval})
    assert found.run.state == "dead_lettered"
    assert "does not declare the message 'aproval'" in found.run.errors[-1].message


async def test_messages_from_other_threads(sqlite_url: str) -> None:
    job = aj.job("steps:waits")(waits)
    async with performing(sqlite_url, job) as harness:
        run, runs = await job.dispatch(), harness.runtime.runs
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
        with pytest.raises(aj.InvalidOption, match="use await here"):
            runs.send_sync(run.id, "m")
        await harness.advance(3000)
        assert (await run.run()).result == ["1", "2", None]


async def test_a_key_or_a_name_that_is_no_text_is_refused(sqlite_url: str) -> None:
    job = aj.job("steps:waits")(waits)
    async with performing(sqlite_url, job) as harness:
        run, runs = await job.dispatch(), harness.runtime.runs
        wrong: list[Any] = [7, uuid4(), b"x", "", "\ud800", "x" * 300]
        for value in wrong:
            with pytest.raises(aj.InvalidOption, match="key must"):
                await runs.send(run.id, "m", Approval(by="ada"), key=value)
            with pytest.raises(aj.InvalidOption, match="the name of a message must"):
                await runs.send(run.id, value, Approval(by="ada"))


async def test_a_declared_message_reaches_a_run_of_the_same_transaction(every_url: str) -> None:
    job = aj.job("steps:waits", messages={"m": Approval})(waits)
    async with performing(every_url, job) as harness:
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


@pytest.mark.parametrize("does", ["end", "checkpoint", "wait"])
async def test_an_open_transaction_with_a_message_holds_up_only_its_run(
    any_url: str, does: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("actorjobs._engine.group_commit.LOCKED_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr("actorjobs._worker.steps.LOCKED_SECONDS", TIMEOUT_SECONDS)
    begun, writing = set[str](), set[str]()
    may_go_on = {name: asyncio.Event() for name in ("locked", "other")}

    @aj.job("steps:held")
    async def job(ctx: aj.JobContext, name: str) -> list[int | None]:
        begun.add(name)
        await may_go_on[name].wait()
        writing.add(name)
        if does == "checkpoint":
            await ctx.checkpoint(page=1)
        return [await ctx.wait_for("m", int) for _ in range(3 if does == "wait" else 0)]

    async with aj.Runtime(store=any_url, jobs=[job]) as runtime:
        locked, other = await job.dispatch("locked"), await job.dispatch("other")
        await until(lambda: len(begun) == 2)
        async with asyncio.timeout(TIMEOUT_SECONDS), runtime.store.engine.begin() as tx:
            await runtime.runs.send(locked.id, "m", 1, tx=tx)
            sends = [asyncio.create_task(runtime.runs.send(locked.id, "m", number)) for number in (2, 3)]
            may_go_on["locked"].set()
            await until(lambda: "locked" in writing)
            async with runtime.store.engine.begin() as short:  # its run does not have to wait for the long one
                await runtime.runs.send(other.id, "m", 4, tx=short)
                sends += [asyncio.create_task(runtime.runs.send(other.id, "m", number)) for number in (5, 6)]
                may_go_on["other"].set()
                await until(lambda: "other" in writing)
                with pytest.raises(aj.RunNotFound):  # by then the messages before it have been tried
                    await runtime.runs.send(str(uuid4()), "m", 0)
            assert await other.result() == ([4, 5, 6] if does == "wait" else [])
            assert (await locked.run()).state == "running"
        await asyncio.gather(*sends, return_exceptions=does != "wait")  # else the run may be over first
        assert await locked.result(TIMEOUT_SECONDS) == ([1, 2, 3] if does == "wait" else [])
        assert {one.outcome for one in await runtime.runs.attempts(locked.id)} <= {"suspended", "succeeded"}


async def test_a_run_that_stays_in_its_actor_gets_messages_of_its_process_at_once(sqlite_url: str) -> None:
    @aj.job("steps:stays")
    async def job(ctx: aj.JobContext) -> list[int | None]:
        return [await ctx.wait_for("m", int, timeout=1) for _ in range(2)]

    async with asyncio.timeout(TIMEOUT_SECONDS), performing(sqlite_url, job) as harness:
        run = await job.dispatch()
        for number in (1, 2):
            await harness.drain()
            await harness.runtime.runs.send(run.id, "m", number)
        assert await run.result() == [1, 2]  # the clock stands still


async def test_a_locked_run_is_told_later_that_another_has_ended(any_url: str) -> None:
    child = aj.job("steps:child")(sleeps_a_day)

    @aj.job("steps:parent")
    async def parent(ctx: aj.JobContext, name: str) -> None:
        with suppress(aj.RunFailed):
            await ctx.wait_for(children[name])

    async with asyncio.timeout(TIMEOUT_SECONDS), performing(any_url, parent, child) as harness:
        runtime = harness.runtime
        children = {name: await child.dispatch() for name in ("locked", "other")}
        locked, other = await parent.dispatch("locked"), await parent.dispatch("other")
        await harness.advance(0)
        async with runtime.store.engine.begin() as tx:
            await runtime.runs.send(locked.id, "m", 1, tx=tx)
            await children["locked"].cancel()
            await children["other"].cancel()
            await other.result()
        await locked.result()  # the clock stands still: no sweep does this


async def sleeps_a_day(ctx: aj.JobContext) -> None:
    await ctx.sleep(DAY)


async def test_a_message_gives_up_on_a_run_that_stays_locked(any_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("actorjobs._worker.steps.LOCKED_SECONDS", 0.02)
    job = aj.job("steps:waits")(waits)
    async with aj.Runtime(store=any_url, jobs=[job]).client() as runtime:
        run = await job.dispatch()
        async with runtime.store.engine.begin() as tx:
            await runtime.runs.send(run.id, "m", 1, tx=tx)
            with pytest.raises(aj.StoreUnavailable, match="has locked the run"):
                await runtime.runs.send(run.id, "m", 2)


async def test_a_declared_message_reaches_it_from_another_thread(sqlite_url: str) -> None:
    job = aj.job("steps:waits", messages={"m": Approval})(waits)
    async with performing(sqlite_url, job) as harness:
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


async def test_which_message_came_first_never_changes(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> str:
        tasks = {name: asyncio.create_task(ctx.wait_for(name, int)) for name in ("no", "yes")}
        ready, rest = await asyncio.wait(tasks.values(), return_when=asyncio.FIRST_COMPLETED)
        for task in rest:
            task.cancel()
        done.append(" and ".join(name for name, task in tasks.items() if task in ready))
        await ctx.sleep(DAY)
        return f"{done[-1]}, then {await ctx.wait_for('no', int, timeout=10)}"

    job = aj.job("steps:first")(handler)
    for both_at_once in (False, True):
        done.clear()
        async with performing(every_url, job) as harness:
            runs, run = harness.runtime.runs, await job.dispatch()
            if not both_at_once:
                await harness.drain()
            await runs.send(run.id, "yes", 1)
            if not both_at_once:
                await harness.advance(60)
            await runs.send(run.id, "no", 2)
            await harness.advance(days=2)
            assert (await run.run()).result == "yes, then 2"
            assert {*done} == {"yes"}


@pytest.mark.parametrize("ends", ["succeeds", "fails", "is canceled", "was over before"])
async def test_a_run_waits_for_another_without_a_slot(every_url: str, ends: str) -> None:
    async def child() -> int:
        if ends == "fails":
            raise OSError("down")
        return 7

    other = aj.job("steps:child", retry=aj.Retry(attempts=1))(child)

    async def handler(ctx: aj.JobContext) -> str:
        run = await ctx.dispatch(other.options(delay=0 if ends == "was over before" else DAY))
        if ends == "was over before":
            await ctx.sleep(DAY)
        try:
            first = await ctx.wait_for(run, timeout=10)
            return f"{first} {await ctx.wait_for(run)}"
        except aj.RunFailed as error:
            return error.state

    job = aj.job("steps:parent")(handler)
    async with performing(every_url, job, other, queues={"default": 1}) as harness:
        run = await job.dispatch()
        await harness.advance(hours=1)
        if ends == "is canceled":
            [waiting] = await harness.runtime.runs.list(job=other.name)
            await harness.runtime.runs.cancel(waiting.id)
        await harness.advance(days=2)
        right = {"succeeds": "None 7", "fails": "dead_lettered", "is canceled": "canceled", "was over before": "7 7"}
        assert (await run.run()).result == right[ends]


# --- beside each other -----------------------------------------------------------------------------------------------


async def test_messages_that_are_there_together_end_all_waits(sqlite_url: str) -> None:
    names = ["ada", "bob", "cem", "dan"]

    async def handler(ctx: aj.JobContext) -> list[str | None]:
        return [*await asyncio.gather(*(ctx.wait_for(name, str) for name in names))]

    job = aj.job("steps:together")(handler)
    async with performing(sqlite_url, job) as harness:
        run = await job.dispatch()
        await harness.advance(60)
        for name in reversed(names):
            await harness.runtime.runs.send(run.id, name, name)
        await harness.advance(60)
        assert (await run.run()).result == names


async def test_a_message_is_not_lost_with_the_task_that_waited_for_it(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> list[Any]:
        waits = [asyncio.create_task(ctx.wait_for(name, str)) for name in ("cancel", "change")]
        first, rest = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for task in rest:
            task.cancel()
        await ctx.step("note", do, "note")
        return [first.pop().result(), await ctx.wait_for("change", str, timeout=3600)]

    job = aj.job("steps:first")(handler)
    async with performing(sqlite_url, job) as harness:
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
        answer = await ctx.wait_for("answer", str, timeout=4.5 * 3600)
        reminding.cancel()
        return answer

    found = await ended(sqlite_url, handler)
    assert (found.run.state, found.done) == ("succeeded", ["remind"] * 4)


async def test_a_step_that_the_handler_has_canceled_is_not_done_again(every_url: str) -> None:
    async def never(name: str) -> None:
        await do(name)
        await asyncio.Event().wait()

    async def time_out(deadline: asyncio.Timeout) -> None:
        deadline.reschedule(asyncio.get_running_loop().time())
        await never("slow")

    async def handler(ctx: aj.JobContext) -> str:
        with suppress(TimeoutError):
            # The first attempt times out only after the step has begun.
            async with asyncio.timeout(None if ctx.attempt == 1 else 0.01) as deadline:
                await ctx.step("slow", time_out, deadline)
        with suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(ctx.step("beside", never, "beside"))
                tasks.create_task(ctx.step("declined", slowly, "declined", Declined()))
        await ctx.sleep(DAY)
        return await ctx.step("end", do, "end")

    found = await ended(every_url, handler)
    assert (found.run.result, found.done) == ("end", ["slow", "beside", "declined", "end"])


async def test_a_step_that_was_canceled_as_it_began_keeps_no_slot(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> int:
        reminding = asyncio.create_task(ctx.sleep(2 * DAY, "remind"))
        await asyncio.sleep(0.01)  # well before the virtual clock moves on
        step = asyncio.create_task(ctx.step("never", do, "never"))
        await asyncio.sleep(0)
        step.cancel()
        await ctx.sleep(DAY)
        reminding.cancel()
        return ctx.attempt

    found = await ended(sqlite_url, handler)
    assert (found.run.result, found.done) == (2, [])


async def test_attempts_end_after_a_wait_that_was_too_long(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        if await ctx.wait_for("approval", str, timeout=3600) is None:
            await ctx.step("refund", do, "refund", OSError("down"))

    found = await ended(sqlite_url, handler)
    assert (found.run.state, len(found.done)) == ("dead_lettered", 3)


async def test_a_step_whose_result_cannot_be_kept_is_refused(sqlite_url: str) -> None:
    async def connect() -> asyncio.Event:
        return asyncio.Event()

    async def handler(ctx: aj.JobContext) -> None:
        await ctx.step("connect", connect)

    found = await ended(sqlite_url, handler)
    assert "step 'connect': result: this type cannot become JSON" in found.run.errors[-1].message


# --- transactions, races and deployments -----------------------------------------------------------------------------


def engine() -> Any:
    return find_dispatcher("steps:job").store.engine


@pytest.fixture
def handler_does_io(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the virtual clock from advancing while a handler awaits a slow database."""
    monkeypatch.setattr("actorjobs._worker.idle.STALLED_SECONDS", 60)


@pytest.mark.usefixtures("handler_does_io")
async def test_a_step_that_is_rolled_back_is_done_again_and_each_one_has_its_attempts(every_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        async def book(name: str) -> None:
            async with engine().begin() as tx:
                await ctx.record_step_in(tx)  # before any other write
                await do(name, None if name in done else Declined())

        for name in "abcd":
            await ctx.step(name, book, name)

    end = await ended(every_url, handler)
    assert (end.run.state, "".join(end.done)) == ("succeeded", "aabbccdd")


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

    assert (await ended(every_url, handler)).done == ["book", "declined", "declined"]


@aj.job("steps:note")
async def note(text: str) -> str:
    return await do(text)


async def test_dispatches_in_a_transaction_and_with_a_name_are_done_once(every_url: str) -> None:
    @aj.job("steps:job")
    async def job(ctx: aj.JobContext) -> str | None:
        if ctx.attempt > 1:  # a new release
            added = await ctx.step("added", ctx.dispatch, note, "added")
        async with engine().begin() as tx:
            await note.options(tx=tx).dispatch("old")
        await ctx.sleep(DAY)
        await ctx.sleep(DAY)
        return await ctx.wait_for(added)

    async with performing(every_url, job, note) as harness:
        run = await job.dispatch()
        await harness.advance(days=3)
        assert ((await run.run()).result, done) == ("added", ["old", "added"])


async def first_of(*waits: Awaitable[Any]) -> Any:
    [first], others = await asyncio.wait([*map(asyncio.ensure_future, waits)], return_when=asyncio.FIRST_COMPLETED)
    for other in others:
        other.cancel()
    return first.result()


async def test_canceled_waits_keep_the_order_of_messages(every_url: str) -> None:
    @aj.job("steps:job")
    async def job(ctx: aj.JobContext) -> None:
        got = [await first_of(ctx.wait_for("a", str), ctx.wait_for("b", str)) for _ in range(6)]
        done.append("".join(got))
        await ctx.sleep(DAY)

    async with performing(every_url, job) as harness:
        run = await job.options(delay=60).dispatch()
        for number, name in enumerate("ababba"):
            await harness.runtime.runs.send(run.id, name, str(number), key=str(number))
        await harness.advance(days=2)
        await harness.runtime.runs.send(run.id, "a", "0", key="0")  # it was delivered, so this is no error
    assert done == ["012345", "012345"]


@pytest.mark.parametrize(("hours", "first"), [(1, "yes"), (30, None)])
async def test_of_a_message_and_a_sleep_the_same_one_is_first(sqlite_url: str, hours: int, first: str | None) -> None:
    @aj.job("steps:job")
    async def job(ctx: aj.JobContext) -> None:
        done.append(await first_of(ctx.sleep(DAY, "deadline"), ctx.wait_for("answer", str)))
        await ctx.sleep(2 * DAY)

    async with performing(sqlite_url, job) as harness:
        run = await job.dispatch()
        await harness.advance(hours=hours)
        await harness.runtime.runs.send(run.id, "answer", "yes")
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

    assert (await ended(sqlite_url, handler)).done == ["greet", "pay", "outer", "greet", "outer"]
    assert "no longer asks for: greet. " in caplog.text


async def test_a_replay_may_begin_with_the_step_that_has_failed(sqlite_url: str) -> None:
    @aj.job("steps:job", retry=aj.Retry(attempts=1))
    async def job(ctx: aj.JobContext) -> None:
        await ctx.step("charge", do, "charge")
        await ctx.step("ship", do, "ship", None if "ship" in done else Declined())

    async with performing(sqlite_url, job) as harness:
        run = await job.dispatch()
        await harness.drain()
        [told] = [one for one in await harness.runtime.diagnose() if one.check == "dead letters"]
        assert "runs retry --error" in told.advice  # a plain replay would charge again
        await harness.runtime.runs.replay(run.id, from_step="ship")
        await harness.drain()
    assert done == ["charge", "ship", "ship"]


async def test_a_caught_group_of_errors_comes_again(sqlite_url: str) -> None:
    async def handler(ctx: aj.JobContext) -> None:
        try:
            await ctx.step("read", do, "read", ExceptionGroup("files", [FileNotFoundError(2, "missing", "a.csv")]))
        except* FileNotFoundError as group:
            done.append(group.exceptions[0].filename)
        await ctx.sleep(DAY)

    assert (await ended(sqlite_url, handler)).done == ["read", "a.csv", "a.csv"]


class Card(BaseModel):
    pin: str = Field("pin-4711", repr=False)


@pytest.mark.parametrize("isolation", [None, "process"])
async def test_errors_do_not_show_the_secrets_of_steps_and_messages(sqlite_url: str, isolation: str | None) -> None:
    job = tells_apart if isolation else tells
    async with aj.Runtime(store=sqlite_url, jobs=[job]) as runtime:
        run = await job.dispatch()
        await runtime.runs.send(run.id, "card", Card(pin="pin-0815"))
        errors = (await runtime.runs.wait(run.id, TIMEOUT_SECONDS)).errors
    assert {error.message for error in errors} == {"•••••• is not ••••••"}


@aj.job("steps:tells", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0)))
async def tells(ctx: aj.JobContext) -> None:
    raise Declined(f"{(await ctx.step('card', Card)).pin} is not {(await ctx.wait_for('card', Card)).pin}")


@aj.job("steps:tells-apart", retry=aj.Retry(attempts=1), isolation="process")
async def tells_apart(ctx: aj.JobContext) -> None:
    await tells(ctx)


async def helper(ctx: aj.JobContext) -> None:
    await ctx.step("in a helper", Approval)


@pytest.mark.parametrize("name", ["old", "order 7", "in a helper", "removed"])
async def test_the_check_finds_steps_however_they_are_named(sqlite_url: str, name: str) -> None:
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

    async with performing(sqlite_url, before, note) as harness:
        run = await before.dispatch()
        await harness.drain()
        assert not (await harness.runtime.runs.list(search=run.id[-8:])).runs  # it is in the key of the child
    async with aj.Runtime(store=sqlite_url, jobs=[after]).client() as runtime:
        report = await runtime.check_pending()
    found = [one.reason.partition(":")[0] for one in report.incompatible]
    assert (found, report.unchecked) == (([], {"steps:job": [name]}) if name == "removed" else ([name], {}))


async def test_a_step_that_is_tried_again_may_dispatch_other_runs(sqlite_url: str) -> None:
    @aj.job("steps:job", retry=TWICE)
    async def job(ctx: aj.JobContext) -> None:
        async def mail() -> None:
            for name in "ab" if ctx.attempt == 1 else "cbd":
                await note.dispatch(name)
            if ctx.attempt == 1:
                raise Declined

        await ctx.step("mail", mail)
        await note.dispatch(f"attempt {ctx.attempt}")  # between steps this is the same one
        await ctx.sleep(DAY)

    async with performing(sqlite_url, job, note) as harness:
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

    async with performing(sqlite_url, job, note, latest) as harness:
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

    async with performing(sqlite_url, job, card) as harness:
        run = await job.dispatch()
        await harness.advance(60)
        assert (await run.run()).errors[-1].message == "••••••"
        await harness.runtime.runs.replay(run.id)
        await harness.advance(60)
    assert done == [done[0]] * 2
