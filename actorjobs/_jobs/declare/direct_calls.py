"""Call a handler as a plain function, as a unit test does."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from inspect import iscoroutine, iscoroutinefunction
from typing import Any, TypeVar

from actorjobs._jobs.definition import Definition
from actorjobs._jobs.dispatch.routing import running_handler
from actorjobs._jobs.handler.chunks import ChunkContext
from actorjobs._jobs.handler.context import JobContext, get_internals
from actorjobs._jobs.tenant import tenant

T = TypeVar("T")


def call_directly(definition: Definition | None, handler: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Call a handler with the tenant of its test context, enforcing the durable rules."""
    arguments: list[Any] = [] if running_handler.get() is not None else [*args, *kwargs.values()]
    ctx: JobContext[Any] | None = next(filter(lambda value: isinstance(value, JobContext), arguments), None)
    if ctx is None:
        return handler(*args, **kwargs)
    if definition is not None and definition.chunk is not None and not ctx.chunk:
        # The test's context stands for every member, so that it records their calls.
        payloads: Sequence[Any] = next(filter(lambda value: isinstance(value, Sequence), arguments), ())
        call = ChunkContext([ctx] * max(len(payloads), 1))
        args = tuple(call if value is ctx else value for value in args)
        kwargs = {name: call if value is ctx else value for name, value in kwargs.items()}
    if iscoroutinefunction(handler):
        return _await_as_handler(definition, ctx, handler(*args, **kwargs))
    with _as_handler(definition, ctx):
        result = handler(*args, **kwargs)
    return _await_as_handler(None, ctx, result) if iscoroutine(result) else result


async def _await_as_handler(definition: Definition | None, ctx: JobContext[Any], work: Awaitable[T]) -> T:
    with _as_handler(definition, ctx):
        return await work


@contextmanager
def _as_handler(definition: Definition | None, ctx: JobContext[Any]) -> Generator[None]:
    from actorjobs._jobs.durable.context import DurableContext, get_journal

    if definition is not None:
        get_internals(ctx).max_size = definition.max_size
    with ExitStack() as stack:
        if ctx.tenant is not None:
            stack.enter_context(tenant(ctx.tenant))
        if definition is not None and definition.is_durable and isinstance(ctx, DurableContext):
            stack.enter_context(get_journal(ctx).direct_call(definition))
        yield
