"""Agents that resume after a deploy, a decision, or an operator's retry."""

from __future__ import annotations

import shlex
from dataclasses import dataclass, field
from typing import Any

import pydantic_ai as ai
import pytest
from pydantic import BaseModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel

import actorjobs as aj
from actorjobs.integrations.pydantic_ai import Durability
from actorjobs.testing.harness import JobHarness
from tests.features.durable.effects import DAY, Report, define, do, done, run_to_completion
from tests.integrations.pydantic_ai.scripted import build_agent, questions


async def refund() -> str:
    return await do("refund")


async def consume(_ctx: Any, events: Any) -> None:
    async for _ in events:
        pass


async def run_release(model: str = "v1", toolset: str = "shop", tool: str = "refund", events: Any = None) -> str:
    durability = Durability(models={model: TestModel()}, event_stream_handler=events)
    tools = ai.FunctionToolset([ai.Tool(refund, name=tool)], id=toolset)
    agent = ai.Agent("test", name="support", toolsets=[tools], capabilities=[durability])
    return (await agent.run("Refund.", model=model)).output


async def deploy(url: str, old: dict[str, Any], new: dict[str, Any]) -> Report:
    async def handler(ctx: aj.DurableContext) -> str:
        with ctx.scope("order"):
            output = await run_release(**(old if ctx.attempt == 1 else new))
        await ctx.sleep("pause", DAY)
        return output

    return await run_to_completion(url, handler)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new"),
    [({}, {"model": "v2"}), ({}, {"toolset": "billing"}), ({}, {"events": consume}), ({"events": consume}, {})],
)
async def test_deploy_repeats_no_tool_call(sqlite_url: str, old: dict[str, Any], new: dict[str, Any]) -> None:
    finished = await deploy(sqlite_url, old, new)
    assert (finished.run.result, done) == ('{"refund":"refund"}', ["refund"]), finished.run.errors


@pytest.mark.slow
async def test_renamed_tool_is_refused(sqlite_url: str) -> None:
    assert "skipped the recorded tool call" in (await deploy(sqlite_url, {}, {"tool": "repay"})).error.message


@pytest.mark.slow
async def test_new_response_inherits_no_approval(sqlite_url: str) -> None:
    async def handler(ctx: aj.DurableContext) -> None:
        if ctx.attempt == 1:
            await ctx.step("support__deferred_tool_calls.token", do, "stale")
        await ctx.sleep("pause", DAY)
        await build_agent().run("refund")

    assert "recorded for an earlier model response" in (await run_to_completion(sqlite_url, handler)).error.message


@dataclass
class Cart:
    items: list[str] = field(default_factory=list)
    _cache: list[str] = field(default_factory=list)


class PlainCart:
    def __init__(self) -> None:
        self.items: list[str] = []
        self._cache: list[str] = []


@pytest.mark.slow_variants
@pytest.mark.parametrize("cart", [PlainCart, Cart])
@pytest.mark.parametrize(("attribute", "errors"), [("items", ["NotDurable"]), ("_cache", [])])
async def test_change_to_deps_is_refused(sqlite_url: str, cart: type, attribute: str, errors: list[str]) -> None:
    async def add(ctx: ai.RunContext[Any]) -> None:
        getattr(ctx.deps["cart"], attribute).append("tea")

    async def handler(ctx: aj.DurableContext) -> None:
        agent = ai.Agent("test", name="shop", tools=[add], capabilities=[Durability()])
        await agent.run("Order tea.", deps={"cart": cart(), "ctx": ctx})

    assert [error.name for error in (await run_to_completion(sqlite_url, handler)).run.errors] == errors


@pytest.mark.slow
@pytest.mark.parametrize(("last", "result"), [("call1", "REFUND1 REFUND2"), ("call0", "REFUND1 denied")])
async def test_partial_and_invalid_decisions_keep_the_agent_waiting(every_url: str, last: str, result: str) -> None:
    @define
    async def job(ctx: aj.DurableContext) -> str:
        return (await build_agent().run("refund1 refund2")).output

    async with JobHarness(job, store=every_url) as harness:
        handle = await job.dispatch()
        await harness.advance(days=2)
        [token] = questions
        decisions = ({"other": True}, {"call0": "yes"}, {"call0": True}, {last: True})
        for message in ("yes", {}, *({"approvals": approvals} for approvals in decisions)):
            assert done == ["model 0", "ask refund1"]
            await harness.runtime.runs.send(*token.split("/"), message)
            await harness.advance(5)
        await harness.advance(days=1)
        assert (await handle.run()).result == result


@pytest.mark.slow
@pytest.mark.parametrize("culprit", ["model", "tool"])
async def test_explain_names_the_step_that_recovers_the_agent(every_url: str, culprit: str) -> None:
    async def count() -> int:
        if culprit == "tool":
            raise ai.ModelRetry("Try again.")
        return 3

    async def respond(messages: list[Any], _info: Any) -> ai.ModelResponse:
        if len(messages) == 1:
            return ai.ModelResponse([ai.ToolCallPart("refund", {}), ai.ToolCallPart("count", {})])
        return ai.ModelResponse([ai.ToolCallPart("final_result", {"response": "many" if culprit else 3})])

    tools = [refund, ai.Tool(count, max_retries=0)]
    agent = ai.Agent(FunctionModel(respond), name="a", output_type=int, tools=tools, capabilities=[Durability()])

    @define
    async def job(ctx: aj.DurableContext) -> int:
        with ctx.scope("first order"):
            return (await agent.run("How many?")).output

    async with JobHarness(job, store=every_url) as harness:
        runs = harness.runtime.runs
        handle = await job.dispatch()
        await harness.advance(5)
        culprit = ""
        with pytest.raises(aj.RunStateConflict, match="--from-step"):
            await runs.retry(handle.id)
        advice = " ".join((await runs.explain(handle.id)).reasons)
        [step] = shlex.split(advice.partition("--from-step")[2].partition("`")[0])
        await runs.retry(handle.id, from_step=step)
        await harness.advance(5)
        assert ((await handle.run()).result, done) == (3, ["refund"])


class Receipt(BaseModel):
    number: int


async def send_email(text: str) -> Receipt:
    await do("email", None if done else ai.ModelRetry("Be polite."))
    return Receipt(number=len(done))


@pytest.mark.slow
@pytest.mark.parametrize("output", [send_email, ai.TextOutput(send_email), ai.PromptedOutput([send_email, Cart])])
async def test_output_function_is_not_repeated(sqlite_url: str, output: Any) -> None:
    async def respond(_messages: Any, info: Any) -> ai.ModelResponse:
        text = ai.TextPart('{"result": {"kind": "send_email", "data": {"text": "Hi."}}}')
        return ai.ModelResponse([ai.ToolCallPart("final_result", {"text": "Hi."}) if info.output_tools else text])

    async def handler(ctx: aj.DurableContext) -> int:
        agent = ai.Agent(FunctionModel(respond), name="mail", output_type=output, capabilities=[Durability()])
        result = await agent.run("Write.")
        await ctx.sleep("pause", DAY)
        return result.output.number

    finished = await run_to_completion(sqlite_url, handler)
    assert (finished.run.result, done) == (2, ["email", "email"]), finished.run.errors
