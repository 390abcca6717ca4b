"""The extension points through which features attach to the engine.

They are listed in the order in which a run reaches them. Another
extension point, `Subscriber` in `events.py`, observes changes after they are committed.
`_runtime/session.py` and `_worker/factory.py` wire up the implementations.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from actorjobs._jobs.definition import Definition
from actorjobs._jobs.handler.context import JobContext
from actorjobs._model.claims import Claim, ClaimRequest, ClaimResult, Settlement
from actorjobs._model.run import Envelope

if TYPE_CHECKING:
    from actorjobs._engine.attempt import RunningAttempt, Slot
    from actorjobs._engine.outcome import CallResult


Authorizer: TypeAlias = Callable[[Envelope], Awaitable[None]]
"""A check that raises `PolicyDenied` unless an envelope may be dispatched."""


class ClaimStrategy(Protocol):
    """A strategy for the claim requests that a fetcher sends for its queue."""

    @property
    def is_expensive(self) -> bool:
        """Whether claims are slow enough that the pool should prefetch more runs."""
        ...

    async def claim(self, request: ClaimRequest, send: Callable[[ClaimRequest], Awaitable[ClaimResult]]) -> ClaimResult:
        """Claim up to `request.limit` runs with one or more calls to `send`."""
        ...

    def is_main_request(self, request: ClaimRequest) -> bool:
        """Return whether a request that was just sent covers the queue's usual runs.

        A strategy may also send occasional checks for other runs.
        """
        ...

    def may_wait(self, claim: Claim) -> bool:
        """Return whether a run may still start long after this strategy has claimed it."""
        ...

    def settled(self, claim: Claim) -> None:
        """Handle the settlement of a claim that this strategy returned."""
        ...


Performer: TypeAlias = Callable[[Claim, "Slot"], Awaitable[Sequence[Settlement]]]
"""A replacement for `Executor.perform` that also performs a claim's followers."""


ContextFactory: TypeAlias = Callable[["RunningAttempt", Definition], Awaitable[JobContext[Any]]]
"""A factory for the `JobContext` through which a handler uses features."""


class Runner(Protocol):
    """A way to call a handler, either in this process or in a child process."""

    is_isolated: bool
    """Whether the handler runs in another process.

    If so, the runner must call `attempt.child_started()` once the handler has started.
    """

    def run(
        self, attempt: RunningAttempt, definition: Definition, payloads: list[Any] | None = None
    ) -> Coroutine[Any, Any, CallResult]:
        """Return a coroutine that calls the handler and returns its result or error.

        If the attempt has members, `payloads` holds their validated payloads.

        Raises:
            PayloadInvalid: The payload does not match this version of the job.
        """
        ...
