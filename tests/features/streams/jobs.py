"""Jobs that write streams, in a module that child processes can import."""

from __future__ import annotations

from typing import Any

import actorjobs as aj


def perform(ctx: aj.JobContext, script: str) -> None:
    """Write each character, except that a digit saves a checkpoint and `!` fails."""
    for action in script:
        if action == "!":
            raise ConnectionError
        if action.isdigit():
            ctx.checkpoint_sync(at=action)
        else:
            ctx.write_stream_sync(action)


@aj.job("streams:plain", retry_delay=0)
def plain(ctx: aj.JobContext, scripts: list[str]) -> None:
    perform(ctx, scripts[ctx.failures])


@aj.job("streams:durable", retry_delay=0)
def durable(ctx: aj.DurableContext, scripts: list[str]) -> None:
    ctx.step_sync("write", lambda: perform(ctx, scripts[ctx.step_failures]))


@aj.job("streams:plain-isolated", retry_delay=0, isolation="process")
def plain_isolated(ctx: aj.JobContext, scripts: list[str]) -> None:
    perform(ctx, scripts[ctx.failures])


@aj.job("streams:durable-isolated", retry_delay=0, isolation="process")
def durable_isolated(ctx: aj.DurableContext, scripts: list[str]) -> None:
    ctx.step_sync("write", lambda: perform(ctx, scripts[ctx.step_failures]))


@aj.job("streams:say", retry_delay=0)
async def say(ctx: aj.JobContext, values: list[Any]) -> None:
    for value in values:
        await ctx.write_stream(value)


async def read(run: aj.RunHandle[Any], after: int | str | None = 0) -> str:
    """Return the concatenated values, with `<` for a reset."""
    return "".join(["<" if entry.is_reset else str(entry.value) async for entry in run.read_stream(after=after)])
