"""The extension points through which features attach to the engine.

They are listed in the order in which a run meets them. The fifth is `Subscriber` in
`events.py`, which observes changes after they are committed. `_runtime/session.py` and
`_worker/factory.py` connect the implementations.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol

from actorjobs._engine.attempt import RunningAttempt
from actorjobs._engine.outcome import CallResult
from actorjobs._jobs.context import JobContext
from actorjobs._jobs.definition import Definition
from actorjobs._model.claims import Claim, ClaimRequest, ClaimResult
from actorjobs._model.run import Envelope


class Authorizer(Protocol):
    """Decides whether an envelope may be dispatched."""

    async def __call__(self, envelope: Envelope, /) -> None:
        """Raise `PolicyDenied` to reject the envelope."""
        ...


class ClaimStrategy(Protocol):
    """Decides which requests a fetcher sends to claim runs from its queue."""

    @property
    def is_expensive(self) -> bool:
        """Whether claims are slow enough that the pool should prefetch more runs."""
        ...

    async def claim(self, request: ClaimRequest, send: Callable[[ClaimRequest], Awaitable[ClaimResult]]) -> ClaimResult:
        """Claim up to `request.limit` runs by passing one or more requests to `send`."""
        ...

    def settled(self, claim: Claim) -> None:
        """Handle the end of a claim that this strategy returned."""
        ...


class ContextFactory(Protocol):
    """Builds the `JobContext` through which a handler uses features."""

    async def __call__(self, attempt: RunningAttempt, definition: Definition, /) -> JobContext[Any]: ...


class Runner(Protocol):
    """Calls a handler, either in this process or in another."""

    is_isolated: bool
    """Whether the handler runs elsewhere. If so, call `attempt.child_started()` once it has started."""

    def run(self, attempt: RunningAttempt, definition: Definition) -> Coroutine[Any, Any, CallResult]:
        """Return a coroutine that calls the handler and returns its result or its error.

        Raises:
            PayloadInvalid: The payload does not match this version of the job.
        """
        ...
