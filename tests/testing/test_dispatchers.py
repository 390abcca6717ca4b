"""Tests for `InlineDispatcher` and `RecordingDispatcher`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta
from decimal import Decimal
from typing import Any, Protocol
from unittest.mock import ANY
from uuid import UUID

import pytest
from pydantic import BaseModel
from sqlalchemy.orm import Session

import actorjobs as aj
from actorjobs.testing import InlineDispatcher, RecordingDispatcher


class Mail(BaseModel):
    to: str
    title: str = "hello"


sent: list[tuple[str, str | None, str]] = []


@pytest.fixture(autouse=True)
def _nothing_sent() -> None:
    sent.clear()


@aj.job("mail:send", queue="emails", retry=aj.Retry(attempts=3), version=2)
async def send(payload: Mail, ctx: aj.JobContext[Any]) -> str:
    if payload.to == "unknown":
        raise LookupError("no such address")
    if payload.to == "later":
        raise aj.Snooze(60)
    if payload.to == "busy":
        raise aj.RetryLater(60)
    if payload.to == "never":
        raise aj.Cancel("unsubscribed")
    sent.append((payload.to, aj.current_tenant(), str(ctx.app)))
    return f"sent to {payload.to}"


@aj.job("mail:count")
def count(to: str, n: int = 1) -> int:
    return n + 1


@aj.job("mail:all")
async def send_all(names: list[str], ctx_free: bool = True) -> int:
    for name in names:
        await send.dispatch(Mail(to=name))
    return len(names)


class Dispatcher(Protocol):
    """An interface that an application might declare for dispatching."""

    def dispatch(self, job: Any, /, *args: Any, **options: Any) -> Awaitable[aj.RunHandle[Any]]: ...


async def sign_up(jobs: Dispatcher, name: str) -> aj.RunHandle[Any]:
    """Dispatch through any dispatcher, as application code would."""
    return await jobs.dispatch(send, Mail(to=name), tenant="acme")


async def test_application_code_works_with_every_dispatcher(tmp_path: Any) -> None:
    with InlineDispatcher(app="the app") as inline:
        handle = await sign_up(inline, "ann")
        assert await handle.result() == "sent to ann"
        assert sent == [("ann", "acme", "the app")]
    with RecordingDispatcher() as recording:
        handle = await sign_up(recording, "ben")
        with pytest.raises(aj.ResultTimeout, match="job_harness"):
            await handle.result(timeout=1)
        assert len(sent) == 1
        assert [(envelope.job, envelope.payload, envelope.queue) for envelope in recording.dispatches] == [
            ("mail:send", {"to": "ben", "title": "hello"}, "emails")
        ]
    async with aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db", jobs=[send]) as runtime:
        handle = await sign_up(runtime, "cat")
        assert await handle.result(timeout=60) == "sent to cat"
        assert [name for name, _, _ in sent] == ["ann", "cat"]


async def test_inline_errors_go_to_the_hook() -> None:
    failed: list[tuple[str, str]] = []
    with InlineDispatcher(on_error=lambda error, job: failed.append((job, str(error)))):
        handle = await send.dispatch(Mail(to="unknown"))
        run = await handle.run()
    assert failed == [("mail:send", "no such address")]
    assert (run.state, run.errors[0].name) == (aj.RunState.RETRYING, "LookupError")
    with InlineDispatcher(), pytest.raises(LookupError, match="no such address"):
        await send.dispatch(Mail(to="unknown"))


async def test_inline_signals_and_children() -> None:
    with InlineDispatcher():
        assert (await (await send.dispatch(Mail(to="later"))).run()).state is aj.RunState.SCHEDULED
        canceled = await (await send.dispatch(Mail(to="never"))).run()
        assert (canceled.state, canceled.errors[0].message) == (aj.RunState.CANCELED, "unsubscribed")
        assert await (await send_all.dispatch(["ann", "ben"])).result() == 2
        assert [name for name, _, _ in sent] == ["ann", "ben"]
        assert await (await count.dispatch("ann", n=4)).result() == 5
        assert await asyncio.to_thread(lambda: asyncio.run(count.dispatch_sync("ann").result())) == 2


@pytest.mark.parametrize("make", [InlineDispatcher, RecordingDispatcher])
async def test_dispatches_are_validated_like_in_a_runtime(make: Callable[[], Any]) -> None:
    with make() as dispatcher:
        first = await send.dispatch(Mail(to="ann"), idempotency_key="k")
        again = await send.dispatch(Mail(to="ann"), idempotency_key="k")
        assert (again.id, again.existing) == (first.id, True)
        with pytest.raises(aj.IdempotencyConflict) as conflict:
            await send.dispatch(Mail(to="ben"), idempotency_key="k")
        assert conflict.value.run_id == first.id
        with pytest.raises(aj.PayloadInvalid):
            await dispatcher.dispatch(send, {"to": 5})
        with pytest.raises(aj.InvalidOption):
            await send.dispatch(Mail(to="ann"), delay=-1)
        with pytest.raises(aj.RunNotFound):
            await dispatcher.runs.get("unknown")


async def test_recorded_dispatches_can_be_asserted() -> None:
    with RecordingDispatcher() as recorded:
        recorded.assert_nothing_dispatched()
        await send.dispatch(Mail(to="ann"), delay=timedelta(minutes=5))
        await send.dispatch_to("bulk", Mail(to="ben"))
        recorded.assert_dispatched(send)
        recorded.assert_dispatched("mail:send", Mail(to="ann"), times=1, delay=timedelta(minutes=5))
        recorded.assert_dispatched(send, {"to": "ben", "title": "hello"}, queue="bulk")
        recorded.assert_not_dispatched(count)
        for failing in (
            lambda: recorded.assert_dispatched(count),
            lambda: recorded.assert_dispatched(send, times=1),
            lambda: recorded.assert_dispatched(send, Mail(to="cat")),
            lambda: recorded.assert_not_dispatched(send),
            recorded.assert_nothing_dispatched,
        ):
            with pytest.raises(AssertionError, match="mail"):
                failing()
        assert [envelope.payload["to"] for envelope in recorded.of(send)] == ["ann", "ben"]


async def test_a_recorded_run_can_be_canceled() -> None:
    with RecordingDispatcher():
        handle = await send.dispatch(Mail(to="ann"))
        assert (await handle.cancel("no need")).state is aj.RunState.CANCELED


async def test_recording_stops_after_the_block_exits() -> None:
    with RecordingDispatcher() as recorded:
        pass
    with pytest.raises(aj.errors.NoRuntime):
        await send.dispatch(Mail(to="ann"))
    recorded.assert_nothing_dispatched()


async def test_uncommitted_dispatches_are_not_recorded() -> None:
    with RecordingDispatcher() as recorded:
        session = Session()
        await count.options(tx=session).dispatch("rolled back")
        session.rollback()
        await count.options(tx=session).dispatch("kept")
        session.commit()
        await count.options(tx=session).dispatch("never committed")
        session.close()
    assert [envelope.payload["to"] for envelope in recorded.dispatches] == ["kept"]


async def test_failed_assertion_shows_a_diff() -> None:
    with RecordingDispatcher() as recorded:
        await send.dispatch(Mail(to="ada", title="welcome"), delay=5)
        with pytest.raises(AssertionError) as caught:
            recorded.assert_dispatched(send, Mail(to="ada", title="hello"), delay=5)
    lines = [" ".join(line.split()) for line in str(caught.value).splitlines()]
    assert {'- "title": "hello"', '+ "title": "welcome"', '"to": "ada",'} <= set(lines)


def test_expected_values_are_serialized_as_in_a_dispatch() -> None:
    @aj.job("receipt")
    def receipt(order: UUID, total: Decimal, copies: int = 1) -> None: ...

    order = UUID(int=1)
    options = {"tags": ["a"], "retry": aj.Retry(2), "unique": aj.Unique(), "meta": {"order": order}}
    with RecordingDispatcher() as recorded:
        receipt.options(**options).dispatch_sync(order, 5)
    recorded.assert_dispatched(receipt, {"order": order, "total": 5}, times=1, **options)
    recorded.assert_dispatched(receipt, {"order": order, "total": ANY, "copies": 1}, queue=ANY)
    recorded.assert_dispatched(receipt, {"order": order, "total": ANY})
    recorded.assert_dispatched(receipt, {"total": ANY}, times=0)
    recorded.assert_dispatched("receipt", {"order": order, "total": Decimal(5), "copies": 1})
    recorded.assert_dispatched(receipt, {"order": order, "total": 6}, times=0)
    with pytest.raises(aj.InvalidOption, match="Did you mean 'queue'"):
        recorded.assert_dispatched(receipt, times=0, qeue="default")


async def test_link_is_dead_lettered_if_the_previous_result_makes_its_payload_invalid() -> None:
    @aj.job("nest")
    async def nest() -> Any:
        value: Any = 1
        for _ in range(32):
            value = [value]
        return value

    @aj.job("take", timeout=7)
    async def take(value: Any) -> None: ...

    errors: list[tuple[type[BaseException], str]] = []
    with InlineDispatcher(jobs=[nest, take], on_error=lambda error, job: errors.append((type(error), job))):
        handle = await aj.chain(nest.step(), take.step()).dispatch()
        with pytest.raises(aj.errors.RunFailed, match="dead-lettered: PayloadInvalid"):
            await handle.result()
        assert (await handle.run()).timeout == 7
    assert errors == [(aj.errors.PayloadInvalid, "take")]
