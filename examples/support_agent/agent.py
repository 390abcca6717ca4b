"""An agent that streams its answer and asks before it refunds. web.py serves its page."""

import os
from collections.abc import AsyncIterable

import pydantic_ai as ai
from pydantic_ai.capabilities import HandleDeferredToolCalls

import actorjobs as aj
from actorjobs.integrations.pydantic_ai import Durability


async def refund(order: int) -> str:
    """Refund an order in full."""
    return f"Refunded order {order}."


async def ask(_: ai.RunContext[object], requests: ai.DeferredToolRequests, token: str) -> None:
    calls = {call.tool_call_id: f"{call.tool_name} {call.args_as_json_str()}" for call in requests.approvals}
    await aj.current_context().write_stream({"token": token, "calls": calls})


async def stream_text(_: ai.RunContext[object], events: AsyncIterable[ai.AgentStreamEvent]) -> None:
    async for event in events:
        if isinstance(event, ai.PartStartEvent) and isinstance(event.part, ai.TextPart):
            await aj.current_context().write_stream(event.part.content)
        elif isinstance(event, ai.PartDeltaEvent) and isinstance(event.delta, ai.TextPartDelta):
            await aj.current_context().write_stream(event.delta.content_delta)


agent = ai.Agent(
    os.environ.get("MODEL", "test"),  # "test" calls every tool, and needs no API key.
    name="support",
    tools=[ai.Tool(refund, requires_approval=True)],
    capabilities=[HandleDeferredToolCalls(ask), Durability(event_stream_handler=stream_text)],
)


@aj.job("support:answer")
async def answer(ctx: aj.DurableContext, question: str) -> str:
    return (await agent.run(question)).output
