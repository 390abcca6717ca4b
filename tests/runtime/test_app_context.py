"""Tests for validating `Runtime(context=...)`, and for entering it in `perform_envelope`."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest

import actorjobs as aj
from tests.support.waiting import TIMEOUT_SECONDS, until

region = ContextVar("region", default="unset")


@asynccontextmanager
async def services() -> AsyncGenerator[str]:
    yield "services"


@asynccontextmanager
async def needs_runtime(runtime: object) -> AsyncGenerator[object]:
    yield runtime


async def without_decorator() -> AsyncGenerator[str]:
    yield "services"


async def returns_a_value() -> str:
    return "services"


@pytest.mark.parametrize(
    ("context", "message"),
    [
        ({"mailer": 1}, "got a value of type dict"),
        (needs_runtime, "missing a required argument: 'runtime'"),
        (services(), "Pass the function without calling it"),
    ],
)
def test_invalid_context_is_rejected_by_the_constructor(context: Any, message: str) -> None:
    with pytest.raises(aj.InvalidOption, match=message):
        aj.Runtime(context=context)


@pytest.mark.slow
@pytest.mark.parametrize("context", [without_decorator, returns_a_value])
async def test_context_that_returns_no_context_manager_is_rejected_on_open(context: Any, tmp_path: Path) -> None:
    with pytest.raises(aj.InvalidOption, match="@asynccontextmanager"):
        await aj.Runtime(store=f"sqlite:///{tmp_path}/runs.db", context=context).open()


class Application:
    """A runtime whose context and handler record their events."""

    def __init__(self, store: str) -> None:
        self.events: list[str] = []
        self.resume = asyncio.Event()
        self.runtime = aj.Runtime(jobs=[act], context=self.connect, store=store)

    @asynccontextmanager
    async def connect(self) -> AsyncGenerator["Application"]:
        self.events.append("enter")
        await asyncio.sleep(0)
        region.set(aj.current_tenant() or "eu")
        yield self
        self.events.append("exit")

    async def perform(self, action: str) -> None:
        async with asyncio.timeout(TIMEOUT_SECONDS):
            await self.runtime.perform_envelope(act.envelope(action))


@aj.job("context:act")
async def act(ctx: aj.JobContext[Application], action: str) -> None:
    if action == "fail":
        raise LookupError
    if action == "nest":
        await ctx.app.perform("inner")
    if action == "wait":
        await ctx.app.resume.wait()
    ctx.app.events.append(f"{action} in {region.get()}")


@pytest.fixture
def application(sqlite_url: str) -> Application:
    return Application(sqlite_url)


async def test_perform_envelope_enters_the_context_unless_a_worker_has(application: Application) -> None:
    with aj.tenant("acme"):
        await application.perform("nest")
    with pytest.raises(LookupError):
        await application.perform("fail")
    assert application.events == ["enter", "inner in eu", "nest in eu", "exit", "enter", "exit"]
    assert region.get() == "unset"

    application.events.clear()
    async with application.runtime:
        await application.perform("work")
        assert application.events == ["enter", "work in eu"]


async def test_open_runtime_keeps_the_context_until_it_closes(application: Application) -> None:
    for _ in range(2):
        async with application.runtime.client():
            assert application.events == []
            with pytest.raises(LookupError):
                await application.perform("fail")
            await application.perform("nest")
            assert application.events == ["enter", "inner in eu", "nest in eu"]
        assert application.events[3:] == ["exit"]
        application.events.clear()


async def test_open_runtime_does_not_keep_the_context_of_another_loop(application: Application) -> None:
    async with application.runtime.client():
        await asyncio.to_thread(asyncio.run, application.perform("work"))
        assert application.events == ["enter", "work in eu", "exit"]


async def test_call_that_outlasts_the_runtime_exits_the_context(application: Application) -> None:
    async with application.runtime.client():
        call = asyncio.create_task(application.perform("wait"))
        await application.perform("work")
    application.resume.set()
    await call
    assert application.events == ["enter", "work in eu", "wait in eu", "exit"]


async def test_kept_context_can_dispatch_while_it_exits(sqlite_url: str) -> None:
    @aj.job("context:flush")
    async def flush() -> None: ...

    @asynccontextmanager
    async def flush_on_exit() -> AsyncGenerator[None]:
        await runtime.perform_envelope(flush.envelope())
        yield
        runs.append(await flush.dispatch())

    runs: list[object] = []
    runtime = aj.Runtime(jobs=[flush], context=flush_on_exit, store=sqlite_url)
    async with runtime.client():
        await runtime.perform_envelope(flush.envelope())
        assert runs == []
    assert len(runs) == 1


async def test_concurrent_calls_share_the_context_until_the_last_ends(application: Application) -> None:
    first = asyncio.create_task(application.perform("work"))
    last = asyncio.create_task(application.perform("wait"))
    await first
    assert application.events == ["enter", "work in eu"]
    application.resume.set()
    await last
    assert application.events == ["enter", "work in eu", "wait in eu", "exit"]


async def test_canceled_call_exits_the_context(application: Application) -> None:
    call = asyncio.create_task(application.perform("wait"))
    await application.perform("work")
    call.cancel()
    await until(call.done)
    assert application.events == ["enter", "work in eu", "exit"]


async def test_context_can_perform_an_envelope_while_it_is_entered() -> None:
    seen: list[str | None] = []

    @aj.job("context:read")
    async def read(ctx: aj.JobContext[str | None]) -> None:
        seen.append(ctx.app)

    @asynccontextmanager
    async def warm_up() -> AsyncGenerator[str]:
        await runtime.perform_envelope(read.envelope())
        yield "ready"

    runtime = aj.Runtime(jobs=[read], context=warm_up)
    await asyncio.wait_for(runtime.perform_envelope(read.envelope()), TIMEOUT_SECONDS)
    await aj.Runtime(jobs=[read]).perform_envelope(read.envelope())
    assert seen == [None, "ready", None]


async def test_serialized_envelope_must_be_loaded_first() -> None:
    text: Any = '{"job": "mail:send"}'
    with pytest.raises(aj.InvalidOption, match=r"got a value of type str\. .*Envelope\.model_validate_json"):
        await aj.Runtime().perform_envelope(text)
