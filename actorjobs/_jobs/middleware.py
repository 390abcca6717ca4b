"""Middleware around dispatches and handlers, and observers of events."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

from actorjobs._model.run import Accepted, Envelope, Observation
from actorjobs._support.annotations import get_signature
from actorjobs.errors import InvalidOption

if TYPE_CHECKING:
    from actorjobs._jobs.context import JobContext

CallNext: TypeAlias = Callable[..., Awaitable[Any]]
"""Calls the next middleware, or the handler. The context may be passed or left out."""

Middleware: TypeAlias = Callable[["JobContext[Any]", CallNext], Awaitable[Any]]
"""`async def middleware(ctx, call_next)` wraps each attempt, in the handler's task. What it returns or raises counts as
the result or error of the handler."""

DispatchNext: TypeAlias = Callable[[Envelope], Awaitable[Accepted]]

DispatchMiddleware: TypeAlias = Callable[[Envelope, DispatchNext], Awaitable[Accepted]]
"""`async def middleware(envelope, call_next)` wraps each dispatch, before the policy is checked. It may pass on a
changed envelope, or raise."""

Observer: TypeAlias = Callable[[Observation], Awaitable[None] | None]
"""Called after each event. Its errors and delays do not affect runs. A plain function is called on the event loop and
must not block."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hooks:
    """The middleware and observers of a runtime. `InvalidOption` for what cannot be called."""

    middleware: Sequence[Middleware] = ()
    dispatch_middleware: Sequence[DispatchMiddleware] = ()
    observers: Sequence[Observer] = ()

    def __post_init__(self) -> None:
        for name in ("middleware", "dispatch_middleware"):
            for given in getattr(self, name):
                if not _is_async(given) or not _takes_two(given):
                    raise InvalidOption(f"{name}= takes functions like `async def middleware(ctx, call_next)`")
        if not all(callable(observer) for observer in self.observers):
            raise InvalidOption("observers= takes functions of one argument, an Observation")


def _is_async(value: object) -> bool:
    call = getattr(value, "__call__", None)  # noqa: B004 - for objects with an async __call__
    return inspect.iscoroutinefunction(value) or inspect.iscoroutinefunction(call)


def _takes_two(value: Any) -> bool:
    try:
        get_signature(value).bind("ctx", "call_next")
    except (TypeError, ValueError):
        return False
    return True
