"""Record the waits of this worker's handlers, for other workers and for diagnostics."""

from __future__ import annotations

import time
from collections.abc import Iterable

from actorjobs._model.wait_graph import HandlerWait
from actorjobs._store.store import Store

RECORD_INTERVAL = 0.05
"""The minimum seconds between two samples. A wait is recorded once it is in two, so a short wait costs no write."""


class WaitRecorder:
    """The writer of one worker's rows in `store.handler_waits`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._sample: set[HandlerWait] = set()
        self._next_sample_at = 0.0
        self._written: set[HandlerWait] = set()
        """The waits that may have a row, because a write that fails may still have committed."""
        self._confirmed: set[HandlerWait] = set()
        """The waits that certainly have a row."""

    @property
    def has_rows(self) -> bool:
        return bool(self._written)

    async def update(self, waits: Iterable[HandlerWait]) -> None:
        """Record the waits that have lasted, and remove those that have ended."""
        now = time.monotonic()
        if now < self._next_sample_at:
            return
        self._next_sample_at = now + RECORD_INTERVAL
        previous = self._sample
        self._sample = set(waits)
        lasting = self._sample & previous
        begun = lasting - self._confirmed
        ended = self._written - lasting
        if begun or ended:
            self._written |= begun
            self._confirmed -= ended
            await self._store.handler_waits.record(begun, ended)
            self._written = set(lasting)
            self._confirmed = set(lasting)
