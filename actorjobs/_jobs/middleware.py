"""Types for handler middleware, dispatch middleware, and observers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

from actorjobs._model.run import Accepted, Envelope, Observation
from actorjobs._support.annotations import get_signature, is_async
from actorjobs.errors import InvalidOption

if TYPE_CHECKING:
    from actorjobs._jobs.context import JobContext

CallNext: TypeAlias = Callable[..., Awaitable[Any]]
"""The function that calls the next middleware or the handler.

Passing the context is optional, so `call_next()` and `call_next(ctx)` both work.
"""

Middleware: TypeAlias = Callable[["JobContext[Any]", CallNext], Awaitable[Any]]
"""A function `async def middleware(ctx, call_next)` that wraps every attempt.

It runs in the handler's task. Its return value becomes the attempt's result, and an
exception that it raises becomes the attempt's error. For an isolated job, it runs in the
child process, so it must be picklable.
"""

DispatchNext: TypeAlias = Callable[[Envelope], Awaitable[Accepted]]
"""The function that passes an envelope to the next dispatch middleware or the store."""

DispatchMiddleware: TypeAlias = Callable[[Envelope, DispatchNext], Awaitable[Accepted]]
"""A function `async def middleware(envelope, call_next)` that wraps every dispatch.

It runs before the policy check. It can pass a modified envelope to `call_next`, or
raise an exception to reject the dispatch.
"""

Observer: TypeAlias = Callable[[Observation], Awaitable[None] | None]
"""A function that receives an `Observation` after each event.

A slow or failing observer does not affect runs. A plain `def` observer is called on the
event loop, so it must not block.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hooks:
    """The validated middleware and observers of a runtime."""

    middleware: Sequence[Middleware] = ()
    dispatch_middleware: Sequence[DispatchMiddleware] = ()
    observers: Sequence[Observer] = ()

    def __post_init__(self) -> None:
        for name in ("middleware", "dispatch_middleware"):
            for middleware in getattr(self, name):
                if not is_async(middleware) or not _accepts_two_arguments(middleware):
                    raise InvalidOption(
                        f"{name}= expects async functions with two parameters, "
                        "such as `async def middleware(ctx, call_next)`."
                    )
        if not all(callable(observer) for observer in self.observers):
            raise InvalidOption("observers= expects functions that take one argument, an Observation.")


def _accepts_two_arguments(value: Any) -> bool:
    try:
        get_signature(value).bind("ctx", "call_next")
    except (TypeError, ValueError):
        return False
    return True


def wrap_in_middleware(accept: DispatchNext, middleware: Sequence[DispatchMiddleware]) -> DispatchNext:
    """Wrap `accept` in the middleware, with the first middleware outermost."""
    for layer in reversed(middleware):
        accept = _bind_middleware(layer, accept)
    return accept


def _bind_middleware(middleware: DispatchMiddleware, call_next: DispatchNext) -> DispatchNext:
    async def accept(envelope: Envelope) -> Accepted:
        return await middleware(envelope, call_next)

    return accept
