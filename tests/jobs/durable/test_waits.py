"""The requests that sleeps and waits make, and the outcomes that they return."""

from __future__ import annotations

from typing import Any
from unittest.mock import AsyncMock

import pytest
from pydantic import BaseModel, Field

import actorjobs as aj
from actorjobs._jobs.declare.discovery import get_definition
from actorjobs._model.durable import Entry, WaitResult
from tests.jobs.durable.support import Attempt, assert_refused, at, build_done

CHILD = aj.RunHandle("child", job="waits:child", decode=str)


class Refund(BaseModel):
    pin: str = Field(repr=False)


class PartialRefund(Refund):
    amount: int = 0


@aj.job("waits:declared", messages={"m": PartialRefund})
async def declared(ctx: aj.DurableContext) -> None: ...


async def test_sleep_keeps_its_first_due_time_and_each_repetition_has_an_entry() -> None:
    attempt = Attempt(Entry("sleep(a)", "sleep", seq=4, due_at=at(0)))

    async def handler(ctx: aj.DurableContext) -> None:
        for until in (100, -5, at(50)):
            await ctx.sleep("a", until)

    assert (await attempt.run(handler)).delay == 50
    assert [(entry.name, entry.state, entry.seq, entry.due_at) for entry in attempt.saved] == [
        ("sleep(a)", "done", 5, at(0)),
        ("sleep(a)#2", "done", 6, at(-5)),
        ("sleep(a)#3", "pending", 7, at(50)),
    ]


@pytest.mark.parametrize(
    ("due_in", "unchanged", "writes", "delay"),
    [(9, ["child"], 0, 9), (9, [], 1, 9), (0, ["child"], 1, None), (None, ["child"], 1, 100)],
    ids=["unchanged", "changed", "due", "new"],
)
async def test_only_a_recorded_wait_for_unchanged_runs_needs_no_write(
    due_in: int | None, unchanged: list[str], writes: int, delay: int | None
) -> None:
    name = "wait_for(child)"
    attempt = Attempt() if due_in is None else Attempt(Entry(name, "wait", seq=1, due_at=at(due_in)))
    attempt.snapshot = attempt.snapshot._replace(unchanged={name: unchanged})
    result = await attempt.run(lambda ctx: ctx.wait_for(CHILD, timeout=100))
    assert (len(attempt.saved), result.delay or None) == (writes, delay)


async def test_invalid_message_is_rejected_without_extending_the_timeout(caplog: pytest.LogCaptureFixture) -> None:
    fields = {"due_at": at(9), "started_at": at(-1)}
    attempt = Attempt(build_done("wait_for(m)", 1, "wait", source="m", result='"text"', **fields))
    assert (await attempt.run(lambda ctx: ctx.wait_for("m", int, 100))).delay == 9
    assert attempt.saved[0] == Entry("wait_for(m)", "wait", seq=1, **fields)
    assert "rejected a message named 'm'" in caplog.text


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"source": "m", "result": '"text"'}, "no longer matches its type"),
        ({"source": "other", "result": "1"}, "no longer waits for"),
        ({"source": "child", "result": "1"}, "no longer waits for"),
        ({"source": "m", "other_run": "m", "result": "1"}, "no longer waits for"),
        ({"source": "child", "other_run": "replay"}, "Run replay has been deleted"),
    ],
)
async def test_outcome_that_cannot_be_returned_again_is_refused(fields: dict[str, Any], message: str) -> None:
    attempt = Attempt(build_done("wait_any(a)", 1, "wait", **fields), build_done("ship", 2))
    assert_refused(await attempt.run(lambda ctx: ctx.wait_any("a", ("m", int), CHILD)), message)


async def test_declared_message_is_never_ambiguous_and_its_secrets_are_recorded() -> None:
    attempt = Attempt(messages={"m": [PartialRefund(pin="1", amount=2)]}, definition=get_definition(declared))
    assert (await attempt.run(lambda ctx: ctx.wait_for("m", Refund))).value == Refund(pin="1")
    assert attempt.entries["wait_for(m)"].hidden_fields == '["pin"]'


async def test_deadlock_is_refused_unless_a_cancellation_resolves_it() -> None:
    pending = Entry("wait_for(child)", "wait", seq=1)
    stuck = Attempt()
    stuck.wait = AsyncMock(return_value=WaitResult(pending, deadlock="A cycle."))
    assert_refused(await stuck.run(lambda ctx: ctx.wait_for(CHILD)), "A cycle.")
    canceled = Attempt()
    canceled.wait = AsyncMock(return_value=WaitResult(pending, is_cancel_requested=True, deadlock="A cycle."))
    assert isinstance(await canceled.run(lambda ctx: ctx.wait_for(CHILD)), aj.Cancel)
    assert canceled.wait.call_args.args[0].is_cancelable


@pytest.mark.parametrize(("operation", "is_final"), [("sleep", True), ("step", False)])
async def test_error_after_a_timeout_is_final_until_the_handler_moves_on(operation: str, is_final: bool) -> None:
    attempt = Attempt()
    error = KeyError()

    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.wait_for("m", timeout=0)
        await (ctx.sleep("a", 0) if operation == "sleep" else attempt.step("a"))
        raise error

    assert (await attempt.run(handler) is not error) == is_final
    assert attempt.roles.get("wait_for(m)") == ("raised" if is_final else None)


async def test_message_resolves_the_timeout_of_an_earlier_wait() -> None:
    attempt = Attempt(messages={"late": [1]})
    error = KeyError()

    async def handler(ctx: aj.DurableContext) -> None:
        await ctx.wait_for("m", timeout=0)
        await ctx.wait_for("late")
        raise error

    assert await attempt.run(handler) is error
