"""Log the handlers that can never finish waiting."""

from __future__ import annotations

import logging
import time

from actorjobs._model.wait_graph import DEADLOCK_ADVICE, WaitGraph

logger = logging.getLogger("actorjobs.worker")

CONFIRM_SECONDS = 2.0
"""The time for which a deadlock must last. A graph is read in several queries, so it can show a false cycle."""


class DeadlockLog:
    """A log that reports each deadlocked handler of one worker once."""

    def __init__(self) -> None:
        self._seen_at: dict[str, float] = {}
        self._reported: set[str] = set()

    def check(self, graph: WaitGraph, owner: str | None) -> None:
        now = time.monotonic()
        run_ids = [run_id for run_id in graph.deadlocked if graph.handlers[run_id].worker == owner]
        self._seen_at = {run_id: self._seen_at.get(run_id, now) for run_id in run_ids}
        self._reported &= self._seen_at.keys()
        for run_id, seen_at in self._seen_at.items():
            if now - seen_at >= CONFIRM_SECONDS and run_id not in self._reported:
                self._reported.add(run_id)
                logger.error("%s %s", graph.describe(run_id), DEADLOCK_ADVICE)
