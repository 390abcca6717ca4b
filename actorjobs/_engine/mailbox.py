"""The claims of a pool that are waiting for an actor."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from actorjobs._model.claims import Claim


class WaitingClaim(NamedTuple):
    """A claim that no handler has started yet."""

    claim: Claim
    received_at: float
    """The monotonic time at which the pool received the claim."""
    was_returned: bool = False


class Mailbox:
    """A queue of claims, to which an unusable actor can return the claim that it took.

    A returned claim goes to the next free actor. If it is returned again, it is *reserved*
    for the next instance that starts, which has just been checked. Otherwise, slow checks
    of actors that expire could pass it around forever.
    """

    def __init__(self) -> None:
        self._queue: asyncio.Queue[WaitingClaim] = asyncio.Queue()
        self._reserved: list[WaitingClaim] = []

    def __len__(self) -> int:
        return self._queue.qsize() + len(self._reserved)

    @property
    def has_reservations(self) -> bool:
        return bool(self._reserved)

    def list_claims(self) -> list[Claim]:
        queued = self._take_queued()
        self._put_first(queued)
        return [waiting.claim for waiting in (*self._reserved, *queued)]

    def put(self, waiting: WaitingClaim) -> None:
        self._queue.put_nowait(waiting)

    def put_back(self, waiting: WaitingClaim) -> None:
        if waiting.was_returned:
            self._reserved.append(waiting)
        else:
            self._put_first([waiting._replace(was_returned=True)])

    async def get(self, *, for_new_instance: bool = False) -> WaitingClaim:
        if for_new_instance and self._reserved:
            return self._reserved.pop(0)
        return await self._queue.get()

    def end_reservations(self) -> None:
        """Let any actor take the reserved claims."""
        self._put_first(self._reserved)
        self._reserved = []

    def take_all(self) -> list[WaitingClaim]:
        self.end_reservations()
        return self._take_queued()

    def remove(self, matches: Callable[[WaitingClaim], bool]) -> list[WaitingClaim]:
        """Remove and return the claims that match."""
        queued = self._take_queued()
        removed = [waiting for waiting in (*self._reserved, *queued) if matches(waiting)]
        removed_ids = set(map(id, removed))
        self._reserved = [waiting for waiting in self._reserved if id(waiting) not in removed_ids]
        self._put_first([waiting for waiting in queued if id(waiting) not in removed_ids])
        return removed

    def _put_first(self, claims: list[WaitingClaim]) -> None:
        for waiting in (*claims, *self._take_queued()):
            self._queue.put_nowait(waiting)

    def _take_queued(self) -> list[WaitingClaim]:
        return [self._queue.get_nowait() for _ in range(self._queue.qsize())]
