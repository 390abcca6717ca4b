"""Durable agents: steps, approvals, failures, and refusals."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel, Field
from pydantic_ai import (
    Agent,
    ModelHTTPError,
    ModelResponse,
    RunContext,
    TextPart,
    ToolCallPart,
    UsageLimitExceeded,
    UsageLimits,
    UserError,
)
from pydantic_ai.capabilities import AbstractCapability, ModelFallback, durable_operation
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel

import actorjobs as aj
from actorjobs.integrations.pydantic_ai import Durability, run_sync
from actorjobs.testing import InlineDispatcher, fake_context
from actorjobs.testing.harness import JobHarness
from tests.features.durable.effects import DAY, define, do, done, flaky, hang_once, report, run_to_completion
from tests.integrations.pydantic_ai import scripted
from tests.integrations.pydantic_ai.scripted import build_agent, decide, questions
from tests.support.waiting import TIMEOUT_SECONDS, until

both_kinds = pytest.mark.parametrize("kind", ["async def", "def"])


def build_handler(agent: Agent[Any, str], prompt: str, kind: str = "async def", **options: Any) -> Any:
    async def handler(ctx: aj.DurableContext) -> str:
        return (await agent.run(prompt, **options)).output

    def sync_handler(ctx: aj.DurableContext) -> str:
        return run_sync(agent.run(prompt, **options)).output

    return sync_handler if kind == "def" else handler


def fail_at(target: str, error: BaseException) -> Any:
    return lambda name: do(name, error if name == target else None)


@pytest.mark.slow
@both_kinds
async def test_approval_suspends_the_run_and_repeats_nothing(every_url: str, kind: str) -> None:
    job = define(build_handler(build_agent(), "a, refund", kind))
    async with JobHarness(job, store=every_url) as harness:
        handle = await job.dispatch()
        await harness.advance(days=2)
        assert (await handle.run()).state == "scheduled"
        await decide(harness.runtime, *questions)
        await harness.advance(5)
        finished = await report(handle.id)
    assert (finished.run.result, finished.outcomes) == ("A REFUND", ["suspended", "succeeded"])
    assert done == ["model 0", "a", "model 1", "ask refund", "refund", "model 2"]
    # Unfinished runs depend on these names.
    assert list(finished.steps) == [
        "support__model.request",
        "support__tool.1:call0",
        "support__model.request#2",
        "support__deferred_tool_calls.token",
        "support__deferred_tool_calls.ask",
        "wait_any(support__deferred_tool_calls)",
        "support__tool.2:call0",
        "support__model.request#3",
    ]


@pytest.mark.slow
async def test_repeated_answer_does_not_approve_the_next_call(sqlite_url: str) -> None:
    job = define(build_handler(build_agent(), "refund1, refund2"))
    async with JobHarness(job, store=sqlite_url) as harness:
        handle = await job.dispatch()
        await harness.advance(5)
        for token in list(questions) * 2:
            await decide(harness.runtime, token)
        await harness.advance(days=4)
        assert (await handle.run()).result == "REFUND1 denied"


@pytest.mark.slow
async def test_secret_fields_of_a_tool_result_are_redacted(sqlite_url: str) -> None:
    class Card(BaseModel):
        number: str = Field(repr=False)

    async def list_cards() -> Any:
        return [Card(number="4242-4242")]

    async def handler(ctx: aj.DurableContext) -> None:
        agent = Agent("test", name="cards", tools=[list_cards], capabilities=[Durability()])
        raise aj.Fail((await agent.run("List my cards.")).output)

    message = (await run_to_completion(sqlite_url, handler)).error.message
    assert "number" in message
    assert "4242" not in message


@pytest.mark.slow
async def test_shutdown_repeats_only_the_call_that_it_cut_off(sqlite_url: str) -> None:
    job = define(build_handler(build_agent(lambda name: (hang_once if name == "b" else do)(name)), "a, b"))
    async with aj.Runtime(store=sqlite_url, jobs=[job], grace=0):
        handle = await job.dispatch()
        await until(lambda: "b" in done)
    async with aj.Runtime(store=sqlite_url, jobs=[job]) as runtime:
        assert (await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)).result == "A B"
    assert done == ["model 0", "a", "model 1", "b", "b", "model 2"]


@pytest.mark.slow
@both_kinds
@pytest.mark.parametrize("target", ["model 1", "a"])
async def test_only_the_failed_call_is_retried(sqlite_url: str, kind: str, target: str) -> None:
    agent = build_agent(lambda name: flaky(name, name == target))
    finished = await run_to_completion(sqlite_url, build_handler(agent, "a b", kind))
    assert (finished.run.result, finished.outcomes) == ("A B", ["failed", "succeeded"])
    assert sorted(done) == sorted(["model 0", "a", "b", "model 1", target])


@pytest.mark.slow
@both_kinds
async def test_parallel_call_is_recorded_when_another_fails(sqlite_url: str, kind: str) -> None:
    class Observer(AbstractCapability[Any]):
        async def on_run_error(self, ctx: Any, *, error: BaseException) -> Any:
            has_failed.set()
            raise error

    async def effect(name: str) -> None:
        await do(name, UserError("broken") if name == "a" and "a" not in done else None)
        if name == "b":
            await has_failed.wait()

    has_failed = asyncio.Event()
    job = define(build_handler(build_agent(effect, Observer()), "a b", kind))
    async with aj.Runtime(store=sqlite_url, jobs=[job]) as runtime:
        handle = await job.dispatch()
        run = await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)
        assert "after 1 try: Fail: UserError: broken" in run.errors[-1].message
        await runtime.runs.retry(handle.id)
        assert (await runtime.runs.wait(handle.id, TIMEOUT_SECONDS)).result == "A B"
    assert done == ["model 0", "a", "b", "a", "model 1"]


@pytest.mark.slow
async def test_usage_limit_keeps_its_class_and_is_not_retried(sqlite_url: str) -> None:
    handler = build_handler(build_agent(), "refund, a", usage_limits=UsageLimits(request_limit=2))
    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.error.name, finished.outcomes) == (UsageLimitExceeded.__name__, ["suspended", "failed"])


@pytest.mark.slow
async def test_retry_after_replaces_the_backoff(sqlite_url: str) -> None:
    error = ModelHTTPError(429, "model", headers={"retry-after": "600"})
    job = define(build_handler(build_agent(fail_at("model 0", error)), "a"))
    async with JobHarness(job, store=sqlite_url) as harness:
        handle = await job.dispatch()
        await harness.advance(590)
        assert len(done) == 1
        await harness.advance(700)
        finished = await report(handle.id)
    assert (finished.run.state, finished.error.name) == ("dead_lettered", "StepFailed")
    assert "after 3 tries: ModelHTTPError" in finished.error.message


@pytest.mark.slow
async def test_fallback_follows_the_last_try(sqlite_url: str) -> None:
    spare = TestModel(call_tools=[], custom_output_text="spare")
    effect = fail_at("model 0", ModelHTTPError(503, "model"))
    agent = build_agent(effect, ModelFallback("spare"), models={"spare": spare})
    finished = await run_to_completion(sqlite_url, build_handler(agent, "a"))
    assert (finished.run.result, done) == ("spare", ["model 0"] * 3)


@pytest.mark.slow_variants
@both_kinds
@pytest.mark.parametrize("prompt", ["refund", "a b"])
async def test_cancellation_stops_the_agent(sqlite_url: str, kind: str, prompt: str) -> None:
    job = define(build_handler(build_agent(fail_at("a", OSError())), prompt, kind))
    async with JobHarness(job, store=sqlite_url) as harness:
        handle = await job.dispatch()
        await harness.advance(5)
        done.clear()
        await handle.cancel()
        await harness.advance(60)
        assert ((await handle.run()).state, done) == ("canceled", [])


@pytest.mark.slow
async def test_handler_compensates_for_a_canceled_agent(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        try:
            await build_agent().run("refund")
        except aj.RunCanceled:
            await ctx.compensate("undo", do, "undo")
            raise

    finished = await run_to_completion(sqlite_url, handler, deadline=DAY)
    assert (finished.run.state, done) == ("canceled", ["model 0", "ask refund", "undo"])


async def test_failed_tool_does_not_hide_the_cancellation_of_another(sqlite_url: str) -> None:
    errors = {"a": aj.Fail("broken"), "b": aj.Snooze(2 * DAY)}

    async def handler(ctx: aj.DurableContext) -> None:
        with suppress(aj.StepFailed):
            await build_agent(lambda name: do(name, errors.get(name))).run("a b")
        await ctx.step("ship", do, "ship")

    finished = await run_to_completion(sqlite_url, handler, deadline=DAY)
    assert (finished.run.state, done) == ("canceled", ["model 0", "a", "b"])


@pytest.mark.slow
@both_kinds
async def test_retried_request_resets_its_part_of_the_stream(sqlite_url: str, kind: str) -> None:
    async def stream(_messages: Any, _info: Any) -> Any:
        yield "right" if done else "wrong"
        await flaky("model")

    async def write(_ctx: Any, events: Any) -> None:
        async for event in events:
            if event.event_kind == "part_start":
                await aj.current_context().write_stream(event.part.content)

    agent = Agent(
        FunctionModel(stream_function=stream), name="a", capabilities=[Durability(event_stream_handler=write)]
    )
    job = define(build_handler(agent, "go", kind))
    async with JobHarness(job, store=sqlite_url) as harness:
        handle = await job.dispatch()
        await harness.advance(60)
        entries = [entry.is_reset or entry.value async for entry in handle.read_stream(after=0)]
    assert entries == ["wrong", True, "right"]


@pytest.mark.slow
async def test_scoped_agent_runs_keep_their_results_and_ids(sqlite_url: str) -> None:
    agent = build_agent()
    ids = set()

    async def branch(ctx: aj.DurableContext, item: str) -> str:
        with ctx.scope(item):
            result = await agent.run(item)
        ids.add((result.run_id, result.conversation_id))
        return result.output

    async def handler(ctx: aj.DurableContext) -> list[str]:
        return await ctx.gather(*(branch(ctx, item) for item in ("a", "refund", "b")))

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.result, len(ids), len(done)) == (["A", "denied", "B"], 3, 9)


@pytest.mark.slow
async def test_delegate_is_part_of_the_step_of_its_tool(sqlite_url: str) -> None:
    agent = build_agent(lambda name: build_agent().run("inner") if name == "a" else do(name))
    finished = await run_to_completion(sqlite_url, build_handler(agent, "a"))
    assert (finished.run.result, len(finished.steps), done.count("inner")) == ("A", 3, 1)


@pytest.mark.slow
async def test_operations_of_an_outer_capability_are_steps(sqlite_url: str) -> None:
    class Audit(AbstractCapability[Any]):
        id = "audit"

        @durable_operation("log")
        async def log(self, ctx: RunContext[Any], text: str) -> str:
            return await do(text)

        async def wrap_run(self, ctx: Any, *, handler: Any) -> Any:
            await self.log(ctx, "start")
            result = await handler()
            await self.log(ctx, "end")
            return result

    finished = await run_to_completion(sqlite_url, build_handler(build_agent(do, Audit()), "refund"))
    assert (finished.run.result, done) == ("denied", ["start", "model 0", "ask refund", "model 1", "end"])


@pytest.mark.slow
@pytest.mark.parametrize("ids", [("x" * 300, "x" * 301), ("a#2", "a\n")], ids=["long", "special"])
async def test_unusual_call_ids(sqlite_url: str, ids: tuple[str, str]) -> None:
    async def respond(messages: list[Any], _info: Any) -> ModelResponse:
        if len(messages) > 1:
            return ModelResponse([TextPart("".join(part.content for part in messages[-1].parts))])
        return ModelResponse([ToolCallPart("flaky", {"name": name}, id_) for name, id_ in zip("ab", ids, strict=True)])

    agent = Agent(FunctionModel(respond), name="support", tools=[flaky], capabilities=[Durability()])
    finished = await run_to_completion(sqlite_url, build_handler(agent, "go"))
    assert finished.run.result == "ab", finished.error


async def plain_handler() -> None:
    await build_agent().run("a")


async def runs_twice(ctx: aj.DurableContext) -> None:
    await build_agent().run("b")
    await build_agent().run("a")


async def runs_in_a_task(ctx: aj.DurableContext) -> None:
    await asyncio.create_task(build_agent().run("a"))


def runs_on_another_loop(ctx: aj.DurableContext) -> None:
    with asyncio.Runner():
        build_agent().run_sync("a")


async def blocks_the_loop(ctx: aj.DurableContext) -> None:
    run_sync(build_agent().run("a"))


async def nests_a_step(ctx: aj.DurableContext) -> None:
    await build_agent(lambda name: ctx.step("a", do, "a") if name == "b" else do(name)).run("b")


async def times_out(ctx: aj.DurableContext) -> None:
    async def expire(_name: str) -> None:
        limit.reschedule(0)

    async with asyncio.timeout(None) as limit:
        await build_agent(expire).run("a")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("handler", "advice"),
    [
        (plain_handler, "ctx: aj.DurableContext"),
        (runs_twice, "ctx.scope"),
        (runs_in_a_task, "ctx.gather"),
        (runs_on_another_loop, "run_sync(agent.run(...))"),
        (blocks_the_loop, "await agent.run(...)"),
        (nests_a_step, "cannot be nested"),
        (times_out, "Instead of asyncio.timeout()"),
    ],
)
async def test_misuse_is_refused(sqlite_url: str, handler: Any, advice: str) -> None:
    finished = await run_to_completion(sqlite_url, handler)
    assert finished.run.state == "dead_lettered"
    assert advice in finished.error.message
    assert "a" not in done


@pytest.mark.slow
async def test_declared_messages_are_refused_before_asking(sqlite_url: str) -> None:
    finished = await run_to_completion(sqlite_url, build_handler(build_agent(), "refund"), messages={"paid": int})
    assert "Remove messages=" in finished.error.message
    assert not questions


async def test_agent_works_outside_a_handler() -> None:
    assert (await build_agent().run("a b")).output == "A B"


@pytest.mark.slow
@both_kinds
async def test_fake_context_records_the_steps(kind: str) -> None:
    job = define(build_handler(build_agent(), "a", kind))
    ctx = fake_context()
    for _ in range(2):
        assert (job(ctx) if kind == "def" else await job(ctx)) == "A"
    assert done == ["model 0", "a", "model 1"]


@pytest.mark.slow
@both_kinds
async def test_inline_dispatcher(kind: str) -> None:
    job = define(build_handler(build_agent(), "a", kind))
    with InlineDispatcher(jobs=[job]):
        assert await (await job.dispatch()).result() == "A"


class Question(BaseModel):
    text: str


class Answer(aj.DurableJob[Question, str]):
    name = "agents:answer"

    async def perform(self, payload: Question, ctx: aj.DurableContext) -> str:
        return (await build_agent().run(payload.text)).output


@pytest.mark.slow
async def test_class_job(sqlite_url: str) -> None:
    async with JobHarness(Answer, store=sqlite_url) as harness:
        handle = await Answer.dispatch(Question(text="a, refund"))
        await harness.advance(days=4)
        assert ((await handle.run()).result, done.count("a")) == ("A denied", 1)


@pytest.mark.long
@pytest.mark.parametrize("job", [scripted.isolated, scripted.isolated_sync], ids=["async def", "def"])
async def test_crash_of_the_child_process_repeats_only_the_running_call(
    sqlite_url: str, job: Any, tmp_path: Path
) -> None:
    log = tmp_path / "log"
    async with aj.Runtime(store=sqlite_url, jobs=[job]):
        assert await (await job.dispatch("a flaky, crash", str(log))).result(TIMEOUT_SECONDS) == "A FLAKY CRASH"
    assert log.read_text().splitlines() == ["model 0", "a", "flaky", "flaky", "model 1", "crash", "crash", "model 2"]
