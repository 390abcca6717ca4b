"""Events, listeners, and completing a run in the application's transaction."""

from __future__ import annotations

import asyncio

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

import actorjobs as aj
from actorjobs import events
from tests.conftest import MakeRuntime


class PostPublished(aj.Event):
    post_id: int


@aj.listener(PostPublished, name="posts:mail", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0)))
async def send_mail(event: PostPublished, ctx: aj.JobContext) -> int:
    if ctx.attempt == 1:
        raise ConnectionError("the mail server is down")
    return event.post_id


@aj.listener(PostPublished, name="posts:index", queue="search")
async def index(event: PostPublished) -> str:
    return f"post {event.post_id}"


async def test_each_listener_gets_its_own_run(make_runtime: MakeRuntime) -> None:
    async with make_runtime(send_mail, index) as runtime:
        runs = await events.emit(PostPublished(post_id=7))
        assert [await run.result(timeout=60) for run in runs] == [7, "post 7"]
        assert [(await run.run()).attempt for run in runs] == [2, 1]
        assert [run.queue for run in await runtime.runs.list()] == ["search", "default"]


async def test_an_event_is_recorded_with_the_callers_transaction(make_runtime: MakeRuntime) -> None:
    async with make_runtime(send_mail, index) as runtime:
        async with AsyncSession(runtime.store.engine) as session:
            await events.record(session, PostPublished(post_id=1))
            await session.rollback()
            runs = await events.record(session, PostPublished(post_id=2))
            await session.commit()
        assert [await run.result(timeout=60) for run in runs] == [2, "post 2"]
        assert len((await runtime.runs.list()).runs) == 2


async def test_rejects_invalid_listener_or_event(make_runtime: MakeRuntime) -> None:
    class Unhandled(aj.Event):
        pass

    with pytest.raises(
        aj.InvalidOption, match="first parameter of listener 'posts:wrong' must be annotated with PostPublished"
    ):

        @aj.listener(PostPublished, name="posts:wrong")
        async def wrong(event: Unhandled) -> None: ...

    with pytest.raises(aj.InvalidOption, match="Expected an instance of an Event subclass"):
        await events.emit("published")  # type: ignore[arg-type]
    async with make_runtime(index).client():
        assert await events.emit(Unhandled()) == []


async def check_complete_in(url: str) -> None:
    """Check that the handler's row and the run's success are committed atomically."""

    @aj.job("tx:count", retry=aj.Retry(attempts=3, backoff=aj.Fixed(0)))
    async def count(ctx: aj.JobContext, scenario: str) -> str:
        async with AsyncSession(runtime.store.engine) as session:
            await session.execute(text("INSERT INTO effects VALUES (:run)"), {"run": ctx.run_id})
            await ctx.complete_in(session, f"counted {scenario}")
            if scenario == "fails before" and ctx.attempt == 1:
                raise ConnectionError("before the commit")
            if (scenario, ctx.attempt) != ("forgets", 1):
                await session.commit()
        if scenario == "fails after":
            raise ConnectionError("after the commit")
        return None  # type: ignore[return-value]  # The return value is ignored.

    runtime = aj.Runtime(store=url, jobs=[count])
    async with runtime:
        async with runtime.store.engine.begin() as connection:
            await connection.execute(text("DROP TABLE IF EXISTS effects"))
            await connection.execute(text("CREATE TABLE effects (run VARCHAR(36))"))
        retried = ("fails before", "forgets")
        runs = {scenario: await count.dispatch(scenario) for scenario in ("plainly", "fails after", *retried)}
        for scenario, run in runs.items():
            assert await run.result(timeout=60) == f"counted {scenario}"
        outcomes = {
            scenario: [attempt.outcome for attempt in await runtime.runs.attempts(run.id)]
            for scenario, run in runs.items()
        }
        assert outcomes == {scenario: ["failed"] * (scenario in retried) + ["succeeded"] for scenario in runs}
        async with runtime.store.engine.begin() as connection:
            effects = list((await connection.execute(text("SELECT run FROM effects"))).scalars())
            await connection.execute(text("DROP TABLE effects"))
        assert sorted(effects) == sorted(run.id for run in runs.values())


@pytest.mark.slow
async def test_a_run_is_completed_in_the_callers_transaction(sqlite_url: str, caplog: pytest.LogCaptureFixture) -> None:
    await check_complete_in(sqlite_url)
    assert "its result could not be stored" not in caplog.text


async def test_complete_in_works_on_every_server(any_url: str) -> None:
    await check_complete_in(any_url)


@pytest.mark.slow
async def test_a_lost_run_cannot_be_completed(sqlite_url: str) -> None:
    """Another worker now owns the run, so the transaction must not be committed."""
    errors: list[str] = []

    @aj.job("tx:lost", retry=aj.Retry(attempts=1))
    async def lost(ctx: aj.JobContext) -> None:
        async with runtime.store.engine.begin() as connection:
            await connection.execute(text("UPDATE actorjobs_runs SET attempt = attempt + 1"))
        async with AsyncSession(runtime.store.engine) as session:
            try:
                await ctx.complete_in(session)
            except aj.errors.LeaseLost as error:
                errors.append(str(error))
                raise

    runtime = aj.Runtime(store=sqlite_url, jobs=[lost], grace=0)
    async with runtime:
        await lost.dispatch()
        async with asyncio.timeout(60):
            while not errors:
                await asyncio.sleep(0.01)
    assert "Do not commit" in errors[0]
