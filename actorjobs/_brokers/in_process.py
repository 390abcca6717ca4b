"""The notifier for a virtual clock."""

from __future__ import annotations

import math
from random import Random

from actorjobs._brokers.notifier import Notifier
from actorjobs._store.records import PollResult
from actorjobs._store.store import Store
from actorjobs._support.clock import Clock


class InProcessNotifier(Notifier):
    """A notifier that neither polls nor communicates with other processes.

    A virtual clock implies a single process. Every delay gets its own timer instead of
    being found by a poll, so advancing the clock through idle time costs nothing.
    """

    def __init__(self, *, store: Store, clock: Clock, random: Random) -> None:
        super().__init__(store=store, clock=clock, random=random)
        self._poll_seconds = math.inf
        self._notify_via_store = False

    async def _listen_to_store(self) -> None:
        pass

    def record_poll(self, result: PollResult, *, for_all: bool = False) -> None:
        self._last_poll = result

    async def wait(self, queue: str, timeout: float | None, *, is_drained: bool) -> None:
        if timeout != 0:  # Even the shortest timer would require the clock to advance again.
            await super().wait(queue, timeout, is_drained=is_drained)
