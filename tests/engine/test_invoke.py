"""The call of a handler, and the conversion of its return value."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from types import SimpleNamespace
from typing import Any

import pytest
from anyio import CapacityLimiter

import actorjobs as aj
from actorjobs._engine.invoke import build_result, handle
from actorjobs._engine.outcome import CallResult
from actorjobs._jobs.dispatch.routing import find_override
from actorjobs._jobs.middleware import CallNext, Hooks, Middleware
from actorjobs._jobs.registry import Registry
from actorjobs._model.encoded import Encoded
from actorjobs._model.lifecycle import AttemptResult
from actorjobs._model.run import Outcome
from actorjobs._support import framework_hooks
from actorjobs._support.threads import SerialExecutor
from actorjobs.testing import RecordingDispatcher
from tests.support.engine import Engine, RecordingSupervisor, new_context
from tests.support.waiting import until


def define(handler: Callable[..., Any]) -> Any:
    registry = Registry({})
    registry.add([aj.job("invoke:job")(handler)])
    return registry.jobs["invoke:job"]


async def call(
    handler: Callable[..., Any], ctx: aj.JobContext[Any] | None = None, payload: Any = None, **options: Any
) -> CallResult:
    options = {"dispatcher": RecordingDispatcher(), "threads": CapacityLimiter(1), **options}
    return await asyncio.create_task(handle(define(handler), payload or {}, None, ctx or new_context(), **options))


def success(value: str | None) -> AttemptResult:
    return AttemptResult(outcome=Outcome.SUCCEEDED, value=None if value is None else Encoded(value))


async def returns_anything() -> Any: ...


async def test_first_middleware_is_the_outermost() -> None:
    def layer(name: str) -> Middleware:
        async def wrap(ctx: aj.JobContext[Any], call_next: CallNext) -> str:
            return f"{name}({await call_next(ctx)})"

        return wrap

    engine = Engine(hooks=Hooks(middleware=[layer("first"), layer("second")]))
    await engine.start_pool()
    await engine.enqueue("a")
    await engine.end("a", "handler")
    await engine.close()
    assert engine.settlements[0].result == Encoded('"first(second(handler))"')


@pytest.mark.parametrize("kind", ["limiter", "executor"])
async def test_def_handler_runs_in_a_thread_with_its_tenant_and_dispatcher(kind: str) -> None:
    def handler() -> None:
        seen.extend([aj.current_tenant(), aj.current_context(), find_override(), threading.get_ident() != loop_thread])

    seen: list[object] = []
    loop_thread = threading.get_ident()
    ctx = new_context()
    ctx.tenant = "acme"
    dispatcher = RecordingDispatcher()
    executor = SerialExecutor()
    serving = asyncio.create_task(asyncio.to_thread(executor.serve))
    await call(handler, ctx, dispatcher=dispatcher, threads=executor if kind == "executor" else CapacityLimiter(1))
    executor.shutdown()
    await serving
    assert seen == ["acme", ctx, dispatcher, True]


async def test_def_handler_shares_the_thread_of_a_test_with_an_open_transaction(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def call_sync(work: Callable[[], object]) -> object:
        return work()

    def handler() -> int:
        return threading.get_ident()

    monkeypatch.setattr("actorjobs._engine.invoke.find_test_thread", lambda: SimpleNamespace(call_sync=call_sync))
    assert await call(handler) == success(str(threading.get_ident()))


async def test_def_handler_keeps_its_tenant_after_its_task_is_canceled() -> None:
    def handler() -> None:
        has_started.set()
        may_continue.wait()
        tenants.append(aj.current_tenant())

    has_started = threading.Event()
    may_continue = threading.Event()
    tenants: list[str | None] = []
    ctx = new_context()
    ctx.tenant = "acme"
    calling = asyncio.create_task(call(handler, ctx))
    await until(has_started.is_set)
    calling.cancel()
    await asyncio.wait({calling})
    may_continue.set()
    await until(lambda: tenants)
    assert tenants == ["acme"]


async def test_any_error_is_returned_instead_of_raised() -> None:
    def in_thread() -> None:
        raise error

    async def on_loop() -> None:
        raise error

    error = SystemExit()
    assert [await call(in_thread), await call(on_loop)] == [error, error]


async def test_framework_hooks_wrap_the_middleware_and_the_thread() -> None:
    @asynccontextmanager
    async def around_call() -> AsyncIterator[None]:
        events.append("call hook")
        yield

    @contextmanager
    def around_thread() -> Iterator[None]:
        events.append("thread hook")
        yield

    async def middleware(_ctx: aj.JobContext[Any], call_next: CallNext) -> None:
        events.append("middleware")
        await call_next()

    def handler() -> None:
        events.append("handler")

    events: list[str] = []
    framework_hooks.around_calls.append(around_call)
    framework_hooks.around_threads.append(around_thread)
    try:
        await call(handler, middleware=[middleware])
    finally:
        framework_hooks.around_calls.remove(around_call)
        framework_hooks.around_threads.remove(around_thread)
    assert events == ["call hook", "middleware", "thread hook", "handler"]


async def test_supervisor_repeats_the_call_with_an_unmodified_payload() -> None:
    async def handler(items: list[str]) -> list[str]:
        items.append("modified")
        return items

    async def call_twice(invoke: Callable[[], Any]) -> list[Any]:
        results.extend([await invoke(), await invoke()])
        return []

    results: list[list[str]] = []
    ctx = new_context()
    vars(RecordingSupervisor(ctx))["run"] = call_twice
    await call(handler, ctx, {"items": ["validated"]}, decode=lambda: {"items": ["decoded"]})
    assert results == [["validated", "modified"], ["decoded", "modified"]]


async def test_call_with_members_has_a_result_or_an_error_for_each() -> None:
    async def handler() -> Any:
        return [1, error]

    error = ValueError()
    ctx = new_context()
    ctx.chunk = [new_context(), new_context()]
    assert await call(handler, ctx) == AttemptResult(outcome=Outcome.SUCCEEDED, members=[success("1"), error])


def test_value_that_cannot_be_stored_does_not_fail_the_run() -> None:
    result = build_result(define(returns_anything), object())
    assert isinstance(result, AttemptResult)
    assert result.error is not None
    assert (result.outcome, result.value, result.error.name) == ("succeeded", None, "ResultInvalid")


async def test_value_whose_work_was_not_done_fails_the_run() -> None:
    def generate() -> Iterator[object]:
        yield object()

    async def generate_async() -> AsyncIterator[None]:
        yield

    for value in (returns_anything(), asyncio.Future(), generate(), generate_async()):
        assert isinstance(build_result(define(returns_anything), value), aj.Fail)
