"""The scenarios of `benchmarks.scale.claims`. Peers import this module too."""

from __future__ import annotations

import asyncio
import json
import os
import time
from typing import NamedTuple

from benchmarks.harness.handlers import recorder

VARIABLE = "BENCHMARK_SCENARIO"
SLOTS = 20
"""The concurrency of each worker, over all of its queues."""


class Scenario(NamedTuple):
    workers: int = 1
    queues: int = 1
    rate_keys: int = 0
    """The number of keys of a rate limit that is never reached, or 0 for no rate limit."""
    concurrency: int = 0
    """The concurrency limit that all workers share, or 0 for none."""
    job_seconds: float = 0.1

    @property
    def ideal_rate(self) -> float:
        slots = self.workers * SLOTS
        return min(slots, self.concurrency or slots) / self.job_seconds

    @classmethod
    def current(cls) -> Scenario:
        return cls(*json.loads(os.environ.get(VARIABLE, "[]")))

    async def perform(self) -> None:
        started = time.monotonic()
        await asyncio.sleep(self.job_seconds)
        recorder().finished(started)
