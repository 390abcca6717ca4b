"""Applications with many schedules that tick every minute, one module per system.

`benchmarks.features.schedulers` starts them. This module needs only the standard library.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from benchmarks.harness.plan import Plan

TICKS = "ticks.txt"
COUNT = "BENCHMARK_SCHEDULES"

plan = Plan.current()
count = int(os.environ[COUNT])
_file = os.open(Path(plan.directory) / TICKS, os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def record_tick() -> None:
    """Append the current time to the file that all worker processes share."""
    os.write(_file, b"%.3f\n" % time.time())
