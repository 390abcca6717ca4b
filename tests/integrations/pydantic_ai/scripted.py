"""An agent whose prompt lists the tool calls that its model makes in each turn."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

from pydantic_ai import Agent, ModelResponse, TextPart, ToolCallPart, ToolReturnPart
from pydantic_ai.capabilities import HandleDeferredToolCalls
from pydantic_ai.models.function import DeltaToolCall, FunctionModel

import actorjobs as aj
from actorjobs.integrations.pydantic_ai import Durability, run_sync
from tests.features.durable.effects import DAY, do

questions: dict[str, list[str]] = {}
"""The IDs of the calls that await approval, by token."""


def build_agent(effect: Callable[[str], Awaitable[Any]] = do, *capabilities: Any, **options: Any) -> Agent[Any, str]:
    """Build an agent that calls `effect` for each model request, tool call, and question.

    The prompt "a b, refund" makes two parallel calls, then one that needs approval. The
    output lists the results. As with some providers, every turn reuses the call IDs.
    """

    async def respond(messages: list[Any], _info: Any) -> ModelResponse:
        turns = messages[0].parts[0].content.split(",")
        turn = sum(isinstance(message, ModelResponse) for message in messages)
        await effect(f"model {turn}")
        if turn == len(turns):
            results = [part for message in messages for part in message.parts if isinstance(part, ToolReturnPart)]
            words = [str(part.content) if part.outcome == "success" else part.outcome for part in results]
            return ModelResponse([TextPart(" ".join(words))])
        return ModelResponse(
            [
                ToolCallPart("refund" if item.startswith("refund") else "fetch", {"item": item}, f"call{index}")
                for index, item in enumerate(turns[turn].split())
            ]
        )

    async def stream(messages: list[Any], info: Any) -> AsyncIterator[Any]:
        for index, part in enumerate((await respond(messages, info)).parts):
            if isinstance(part, ToolCallPart):
                yield {index: DeltaToolCall(part.tool_name, json.dumps(part.args), tool_call_id=part.tool_call_id)}
            else:
                yield part.content

    async def ask(_ctx: Any, requests: Any, token: str) -> None:
        await effect(f"ask {requests.approvals[0].args_as_dict()['item']}")
        questions[token] = [call.tool_call_id for call in requests.approvals]

    async def call(item: str) -> str:
        await effect(item)
        return item.upper()

    agent = Agent(
        FunctionModel(respond, stream_function=stream),
        name="support",
        capabilities=[*capabilities, HandleDeferredToolCalls(ask, timeout=3 * DAY), Durability(**options)],
    )
    agent.tool_plain(name="fetch")(call)
    agent.tool_plain(name="refund", requires_approval=True)(call)
    return agent


async def decide(runtime: aj.Runtime, token: str, *, approve: bool = True) -> None:
    await runtime.runs.send(*token.split("/"), {"approvals": dict.fromkeys(questions[token], approve)})


def log_effect(log: str, name: str) -> None:
    with Path(log).open("a") as file:
        print(name, file=file)
    if Path(log).read_text().splitlines().count(name) == 1:
        if name == "crash":
            os.kill(os.getpid(), signal.SIGKILL)
        if name == "flaky":
            raise OSError("down")


async def run_with_log(prompt: str, log: str) -> str:
    async def effect(name: str) -> None:
        log_effect(log, name)

    return (await build_agent(effect).run(prompt)).output


@aj.job("agents:isolated", isolation="process", retry=aj.Retry(3, aj.Fixed(0)))
async def isolated(ctx: aj.DurableContext, prompt: str, log: str) -> str:
    return await run_with_log(prompt, log)


@aj.job("agents:isolated-sync", isolation="process", retry=aj.Retry(3, aj.Fixed(0)))
def isolated_sync(ctx: aj.DurableContext, prompt: str, log: str) -> str:
    return run_sync(run_with_log(prompt, log))
