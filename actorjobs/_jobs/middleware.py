"""Handler middleware, dispatch middleware, and observers."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

from actorjobs._model.run import Accepted, Envelope, Observation
from actorjobs._support.annotations import get_signature, is_async
from actorjobs._tasks import start_task
from actorjobs.errors import InvalidOption

if TYPE_CHECKING:
    from actorjobs._jobs.handler.context import JobContext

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
raise an exception to reject the dispatch. For a dispatch by an isolated job, it runs in
the child process, so it must be picklable. It does not apply to replays or schedules.
"""

AcceptAll: TypeAlias = Callable[[Sequence[Envelope]], Awaitable[Sequence[Accepted]]]

has_applied_middleware: ContextVar[bool] = ContextVar("actorjobs_has_applied_middleware", default=False)
"""Whether a child process has already applied dispatch middleware to the current dispatch."""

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


class MiddlewareBarrier:
    """A barrier that lets many envelopes pass through middleware and commit together.

    Each envelope runs in its own task and is parked at the end of the middleware chain.
    Once every envelope is parked or has failed, they are accepted in one transaction.
    """

    def __init__(self, middleware: Sequence[DispatchMiddleware]) -> None:
        self._middleware = middleware
        self._parked: dict[int, tuple[Envelope, asyncio.Future[Accepted]]] = {}
        self._pending: set[int] = set()
        self._all_arrived = asyncio.Event()

    async def accept(self, envelopes: Sequence[Envelope], accept_all: AcceptAll) -> list[Accepted]:
        """Pass the envelopes through the middleware to `accept_all`.

        If a middleware or `accept_all` raises, the error propagates and no envelope is
        accepted.

        Returns:
            One result per envelope, in order.
        """
        self._pending.update(range(len(envelopes)))
        tasks = [start_task(self._run_middleware(index, envelope)) for index, envelope in enumerate(envelopes)]
        try:
            await self._all_arrived.wait()
            for task in tasks:
                if task.done():
                    task.result()  # This raises a middleware's error.
            parked = [self._parked[index] for index in sorted(self._parked)]
            results = await accept_all([envelope for envelope, _ in parked])
            for (_, future), result in zip(parked, results, strict=True):
                future.set_result(result)
            return list(await asyncio.gather(*tasks))
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _run_middleware(self, index: int, envelope: Envelope) -> Accepted:
        def park(envelope: Envelope) -> Awaitable[Accepted]:
            if index not in self._parked:
                self._parked[index] = (envelope, asyncio.get_running_loop().create_future())
                self._arrive(index)
            _, future = self._parked[index]
            return future

        try:
            return await wrap_in_middleware(park, self._middleware)(envelope)
        finally:
            self._arrive(index)

    def _arrive(self, index: int) -> None:
        self._pending.discard(index)
        if not self._pending:
            self._all_arrived.set()
