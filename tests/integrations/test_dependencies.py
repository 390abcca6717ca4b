"""Dependency injection with `inject` and FastAPI's providers."""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import threading
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Annotated, Any

import pytest
from fastapi import Depends, FastAPI, Header, HTTPException, Request
from pydantic import BaseModel
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs.integrations.fastapi import Dependencies
from actorjobs.testing import InlineDispatcher, fake_context
from actorjobs.testing.harness import JobHarness
from tests.conftest import MakeRuntime
from tests.support.waiting import TIMEOUT_SECONDS, until

if TYPE_CHECKING:
    from decimal import Decimal

dependencies = Dependencies()
inject = aj.inject(dependencies)
ONCE = aj.Retry(1)
events: list[str] = []


class Order(BaseModel):
    number: int


@pytest.fixture(autouse=True)
def clear_events() -> None:
    events.clear()


async def get_resource() -> AsyncGenerator[str]:
    events.append("open")
    try:
        yield f"resource of {aj.current_tenant()}"
    except BaseException as error:
        events.append(f"roll back after {type(error).__name__}")
        raise
    events.append("commit")


Resource = Annotated[str, Depends(get_resource)]


async def perform(make_runtime: MakeRuntime, job: Any, *args: Any, **options: Any) -> aj.types.Run:
    async with make_runtime(job, **options) as runtime:
        return await runtime.runs.wait((await job.dispatch(*args)).id, timeout=TIMEOUT_SECONDS)


@aj.job("inject:async")
@inject
async def with_model(resource: Resource, order: Order, ctx: aj.JobContext) -> str:
    return f"{resource} for {order.number} in attempt {ctx.attempt}"


@aj.job("inject:sync")
@inject
def in_thread(order: Order, ctx: aj.JobContext, resource: str = Depends(get_resource)) -> str:
    assert threading.current_thread() is not threading.main_thread()
    return f"{resource} for {order.number} in attempt {ctx.attempt}"


@pytest.mark.slow
@pytest.mark.parametrize("job", [with_model, in_thread])
async def test_parameters_are_injected_and_not_stored(make_runtime: MakeRuntime, job: Any) -> None:
    with aj.tenant("acme"):
        run = await perform(make_runtime, job, Order(number=7))
    assert (run.payload, run.result) == ({"number": 7}, "resource of acme for 7 in attempt 1")
    assert events == ["open", "commit"]


async def test_injected_parameters_cannot_be_dispatched() -> None:
    @aj.job("inject:plain")
    @inject
    async def plain(number: int, resource: str = Depends(get_resource), pid: Decimal = Depends(os.getpid)) -> None: ...

    assert list(inspect.signature(plain).parameters) == ["number"]
    with InlineDispatcher(jobs=[plain]), pytest.raises(aj.PayloadInvalid, match="resource"):
        await plain.dispatch(1, resource="forged")


def test_provider_parameter_with_the_name_of_a_payload_field_is_refused() -> None:
    def get_shard(number: int = 0) -> int:
        return number

    def get_bucket(shard: int = Depends(get_shard)) -> int:
        return shard

    def with_parameter(number: int, bucket: int = Depends(get_bucket)) -> None: ...

    def with_field(order: Order, shard: int = Depends(get_shard)) -> None: ...

    for handler in (with_parameter, with_field):
        with pytest.raises(aj.InvalidOption, match="both take 'number'"):
            inject(handler)


async def test_direct_call_injects_only_what_is_missing() -> None:
    job: Any = with_model
    sync_job: Any = in_thread
    order = Order(number=1)
    assert await job(order, fake_context(), resource="fake") == "fake for 1 in attempt 1"
    assert await job("fake", order, fake_context()) == "fake for 1 in attempt 1"
    assert events == []
    assert await job(order, fake_context(tenant="acme")) == "resource of acme for 1 in attempt 1"
    assert await asyncio.to_thread(sync_job, order, fake_context()) == "resource of None for 1 in attempt 1"


def swallow() -> Generator[None]:
    with suppress(Exception):
        yield


def fail_at_teardown() -> Generator[None]:
    try:
        yield
    finally:
        raise ConnectionError("The commit failed.")


def fail_at_setup() -> None:
    raise HTTPException(404)


def require_header(authorization: Annotated[str, Header()]) -> None: ...


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize(
    ("provider", "error", "expected"),
    [
        (swallow, ValueError, "ValueError"),
        (fail_at_teardown, ValueError, "ValueError"),
        (fail_at_teardown, None, "ConnectionError"),
        (fail_at_setup, None, "HTTPException"),
        (require_header, None, "Fail: A dependency needs values from an HTTP request (header authorization)"),
        (get_resource, SystemExit, "SystemExit"),
    ],
)
async def test_errors_fail_the_attempt(
    make_runtime: MakeRuntime, provider: Any, error: type[BaseException] | None, expected: str, is_async: bool
) -> None:
    def handler(value: object = Depends(provider)) -> None:
        if error is not None:
            raise error

    async def async_handler(value: object = Depends(provider)) -> None:
        handler()

    run = await perform(make_runtime, aj.job("inject:fail", retry=ONCE)(inject(async_handler if is_async else handler)))
    assert run.state is aj.RunState.DEAD_LETTERED
    assert expected in f"{run.errors[0].name}: {run.errors[0].message}"


@pytest.mark.slow
async def test_timeout_rolls_back(make_runtime: MakeRuntime) -> None:
    @aj.job("inject:hang", retry=ONCE, timeout=0.01)
    @inject
    async def hang(resource: Resource) -> None:
        await asyncio.Event().wait()

    run = await perform(make_runtime, hang)
    assert (run.errors[0].name, events) == ("AttemptTimedOut", ["open", "roll back after CancelledError"])


@pytest.mark.slow
async def test_thread_that_returns_after_its_cancellation_rolls_back(make_runtime: MakeRuntime) -> None:
    release = threading.Event()
    contexts: list[aj.JobContext] = []

    @aj.job("inject:late")
    @inject
    def late(ctx: aj.JobContext, resource: str = Depends(get_resource)) -> None:
        contexts.append(ctx)
        release.wait(TIMEOUT_SECONDS)

    async with make_runtime(late) as runtime:
        handle = await late.dispatch()
        await until(lambda: contexts)
        await handle.cancel()
        await until(lambda: contexts[0].cancel_reason)
        release.set()
        run = await runtime.runs.wait(handle.id, timeout=TIMEOUT_SECONDS)
    assert (run.state, events) == (aj.RunState.CANCELED, ["open", "roll back after AttemptCanceled"])


@pytest.mark.slow
async def test_overrides_and_lifespan_of_the_application(make_runtime: MakeRuntime) -> None:
    @asynccontextmanager
    async def app_lifespan(app: FastAPI) -> AsyncGenerator[dict[str, str]]:
        app.state.pool = "pool"
        yield {"http": "client"}

    def from_state(request: Request) -> str:
        return f"{request.app.state.pool} {request.state.http}"

    own = Dependencies(lifespan=app_lifespan)

    @aj.job("inject:state")
    @aj.inject(own)
    async def read(resource: Resource, state: str = Depends(from_state)) -> str:
        return f"{resource} {state}"

    app = FastAPI()
    own.use_overrides(app)
    app.dependency_overrides = {get_resource: lambda: "fake"}
    assert (await perform(make_runtime, read, context=own.lifespan)).result == "fake pool client"


@pytest.mark.slow
@pytest.mark.skipif("lifespan" not in (inspect.getsource(Depends)), reason="FastAPI has no lifespan dependencies")
async def test_lifespan_dependency_is_shared_by_attempts(make_runtime: MakeRuntime) -> None:
    own = Dependencies()

    @aj.job("inject:shared")
    @aj.inject(own)
    async def read(resource: str = Depends(get_resource, scope="lifespan")) -> None: ...

    async with make_runtime(read, context=own.lifespan):
        for _ in range(2):
            await (await read.dispatch()).result(timeout=TIMEOUT_SECONDS)
    assert events == ["open", "commit"]


@aj.job("inject:isolated", isolation="process")
@inject
def isolated(pid: int = Depends(os.getpid)) -> list[Any]:
    return [pid == os.getpid(), pid, threading.current_thread() is threading.main_thread()]


@pytest.mark.long
async def test_child_process_resolves_its_own_dependencies(make_runtime: MakeRuntime) -> None:
    is_own, pid, is_main_thread = (await perform(make_runtime, isolated)).result
    assert (is_own, is_main_thread) == (True, True)
    assert pid != os.getpid()


# Sessions


class Shop:
    """An application whose sessions use the store's database."""

    def __init__(self) -> None:
        self.harness: JobHarness
        self.commit_failures = 0

    async def get_session(self) -> AsyncGenerator[AsyncSession]:
        async with AsyncSession(self.harness.runtime.store.engine) as session:
            yield session
            if self.commit_failures:
                self.commit_failures -= 1
                raise ConnectionError("The commit failed.")
            await session.commit()

    @asynccontextmanager
    async def open(self, job: Any, url: str) -> AsyncGenerator[JobHarness]:
        async with JobHarness(job, store=url) as self.harness:
            await self.execute("CREATE TABLE injected (number integer)")
            try:
                yield self.harness
            finally:
                await self.execute("DROP TABLE injected")

    async def execute(self, sql: str) -> list[Any]:
        async with self.harness.runtime.store.engine.begin() as connection:
            result = await connection.execute(text(sql))
            return list(result.scalars()) if result.returns_rows else []


@pytest.mark.slow
async def test_failed_commit_undoes_complete_in(every_url: str) -> None:
    shop = Shop()
    shop.commit_failures = 1

    @aj.job("inject:complete")
    @inject
    async def save(ctx: aj.JobContext, session: AsyncSession = Depends(shop.get_session)) -> None:
        await session.execute(text(f"INSERT INTO injected VALUES ({ctx.attempt})"))
        await ctx.complete_in(session)

    async with shop.open(save, every_url) as harness:
        handle = await save.dispatch()
        await harness.advance(minutes=5)
        run = await handle.run()
        assert (run.state, [error.name for error in run.errors]) == (aj.RunState.SUCCEEDED, ["ConnectionError"])
        assert await shop.execute("SELECT number FROM injected") == [2]


@pytest.mark.slow
@pytest.mark.parametrize("is_recorded_in_session", [False, True])
async def test_step_is_recorded_only_with_its_writes(every_url: str, is_recorded_in_session: bool) -> None:
    shop = Shop()
    shop.commit_failures = 1

    @inject
    async def save(ctx: aj.DurableContext, session: AsyncSession = Depends(shop.get_session)) -> None:
        await session.execute(text(f"INSERT INTO injected VALUES ({ctx.step_failures})"))
        if is_recorded_in_session:
            await ctx.record_step_in(session)

    @aj.job("inject:durable")
    async def order(ctx: aj.DurableContext) -> None:
        await ctx.step("save", save, ctx)
        await ctx.sleep("pause", 60)

    async with shop.open(order, every_url) as harness:
        handle = await order.dispatch()
        await harness.advance(minutes=5)
        assert (await handle.run()).state is aj.RunState.SUCCEEDED
        assert await shop.execute("SELECT number FROM injected") == [1]


@pytest.mark.slow
async def test_step_of_a_def_handler(make_runtime: MakeRuntime) -> None:
    @inject
    def read(resource: str = Depends(get_resource)) -> str:
        return resource

    @aj.job("inject:durable-sync")
    def order(ctx: aj.DurableContext) -> str:
        return ctx.step_sync("read", read)

    assert ((await perform(make_runtime, order)).result, events) == ("resource of None", ["open", "commit"])


# Refusals


@pytest.mark.slow
async def test_scope_cannot_span_steps(make_runtime: MakeRuntime) -> None:
    @inject
    async def helper(ctx: aj.DurableContext, resource: str = Depends(get_resource)) -> None:
        await ctx.step("save", int)

    with pytest.raises(aj.InvalidOption, match=r"Move @aj\.inject and the parameters to the functions"):
        aj.job("inject:refused")(helper)

    @aj.job("inject:indirect")
    async def indirect(ctx: aj.DurableContext) -> None:
        await helper(ctx)

    run = await perform(make_runtime, indirect)
    assert (run.errors[0].name, events) == ("NotDurable", [])


def test_mistakes_are_reported_at_import() -> None:
    async def undecorated(order: Order = Depends(Order)) -> None: ...

    async def without_dependencies(number: int) -> None: ...

    with pytest.raises(aj.InvalidOption, match=r"Add @aj\.inject\(\.\.\.\) below @aj\.job"):
        aj.job("inject:undecorated")(undecorated)
    with pytest.raises(aj.InvalidOption, match="provides none of the parameters of without_dependencies"):
        inject(without_dependencies)
    with pytest.raises(aj.InvalidOption, match="Put it below @job"):
        inject(with_model)
    injector: Any = Dependencies
    with pytest.raises(aj.InvalidOption, match="Expected an injector"):
        aj.inject(injector)


async def test_injected_values_are_passed_by_keyword() -> None:
    def replace_resource(function: Any) -> Any:
        @functools.wraps(function)
        async def wrapper(*args: Any, **kwargs: Any) -> Any:
            return await function(*args, **kwargs | {"resource": "replaced"})

        return wrapper

    class Service:
        @inject
        @replace_resource
        async def method(self, first: int, /, resource: Resource, last: int = 0) -> Any:
            return first, resource, last

    @inject
    async def positional(resource: Resource, first: int, /) -> Any:
        return resource, first

    @inject
    async def variadic(resource: Resource, *rest: int, **named: int) -> Any:
        return resource, rest, named

    assert await Service().method(1, 2) == (1, "replaced", 2)
    assert await positional(1) == ("resource of None", 1)
    assert await variadic(a=1) == ("resource of None", (), {"a": 1})
    assert await variadic(1, 2, a=3) == ("resource of None", (1, 2), {"a": 3})
