"""Record the outcome of an output function, which Pydantic AI has no operation for."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from inspect import isroutine
from typing import Any, Union, cast

from pydantic import ValidationError
from pydantic_ai import ModelRetry, NativeOutput, PromptedOutput, RunContext, TextOutput, ToolOutput
from pydantic_ai.exceptions import ToolRetryError

from actorjobs import _codec as codec
from actorjobs._jobs.dispatch.routing import effect_scope
from actorjobs._jobs.durable.gate import Gate
from actorjobs._jobs.durable.steps import StepTry
from actorjobs._jobs.durable.values import return_codec, type_codec
from actorjobs._jobs.handler.context import get_internals
from actorjobs.errors import ResultInvalid


def list_outputs(ctx: RunContext[Any]) -> list[Any]:
    """Return the types and functions in the agent's `output_type`."""
    return [] if ctx.agent is None else list(_flatten(ctx.agent.output_type))


def _flatten(spec: Any) -> Iterator[Any]:
    if type(spec) in (list, tuple):
        for member in spec:
            yield from _flatten(member)
    elif type(spec) in (NativeOutput, PromptedOutput):
        yield from _flatten(spec.outputs)
    elif type(spec) is TextOutput:
        yield spec.output_function
    else:
        yield spec.output if type(spec) is ToolOutput else spec


def find_output_codec(ctx: RunContext[Any], function_name: str | None) -> codec.TypeCodec:
    """Return the codec for a function's result, or for any output if it has no name."""
    outputs = (output for output in list_outputs(ctx) if function_name in (None, getattr(output, "__name__", None)))
    kinds = tuple(return_codec(output).annotation if isroutine(output) else output for output in outputs)
    return type_codec(cast("Any", Union)[kinds] if kinds else Any)


async def record_output(process: Callable[[], Awaitable[object]], returns: codec.TypeCodec) -> dict[str, Any]:
    """Call an output function inside its step, and return its outcome as JSON."""
    current = cast("StepTry", effect_scope.get())
    try:
        value = await process()
    except (ModelRetry, ValidationError) as error:
        return {"retry": str(error)}
    except ToolRetryError as error:
        return {"retry": str(error.__cause__ or error)}
    current.hidden_fields |= returns.hidden_fields
    try:
        limited = returns.with_limit(get_internals(current.journal.ctx).max_size)
        return {"output": limited.encode(returns.conform(value))[0]}
    except ResultInvalid as error:
        current.journal.gate.reject(
            f"The result of the agent's output function cannot be stored: {error} Return a JSON value, or annotate "
            "the function's return type and pass the function to Agent(output_type=...)."
        )


def replay_output(outcome: dict[str, Any], returns: codec.TypeCodec, gate: Gate) -> Any:
    """Return a recorded output, or raise its `ModelRetry`."""
    if "retry" in outcome:
        raise ModelRetry(outcome["retry"])
    try:
        return returns.validate_json(codec.encode(outcome["output"]))
    except ResultInvalid as error:
        gate.reject(f"The agent's recorded output no longer matches its type: {error} Make the type accept the value.")
