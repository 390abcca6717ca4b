"""The claim in a slot of a pool, and the two ways in which it shares that slot."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field

from actorjobs._model.claims import Claim


@dataclass(slots=True)
class SlotLoan:
    """A context manager that gives a slot to any other run, while code that should have stopped holds it.

    Without it, one hung thread could stop a whole queue.
    """

    lend: Callable[[int], None]
    """A callback: `lend(1)` lends the slot out and `lend(-1)` reclaims it."""
    waiters: int = 0
    is_finished: bool = False
    """Whether the attempt has finished, which has ended the loan."""

    def __enter__(self) -> None:
        self.waiters += 1
        if self.waiters == 1 and not self.is_finished:
            self.lend(1)

    def __exit__(self, *_error: object) -> None:
        self.waiters -= 1
        if self.waiters == 0 and not self.is_finished:
            self.lend(-1)


@dataclass(slots=True, eq=False)
class Occupant:
    """A claim that an actor is performing."""

    claim: Claim
    loan: SlotLoan
    on_wait: Callable[[], None]
    """A callback for any change to `awaited`."""
    awaited: dict[str, int] = field(default_factory=dict[str, int])
    """The number of the handler's waits for each run or batch, by ID."""

    @property
    def has_lent_slot(self) -> bool:
        return self.loan.waiters > 0

    def add_wait(self, awaited_id: str) -> None:
        self.awaited[awaited_id] = self.awaited.get(awaited_id, 0) + 1
        self.on_wait()

    def remove_wait(self, awaited_id: str) -> None:
        self.awaited[awaited_id] -= 1
        if not self.awaited[awaited_id]:
            del self.awaited[awaited_id]
        self.on_wait()


current_occupant: ContextVar[Occupant | None] = ContextVar("actorjobs_occupant", default=None)
"""The occupant whose handler is running the current code. A task that it has leaked can outlive the attempt."""
