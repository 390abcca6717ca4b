"""Data exchanged between the driver and the measured processes."""

from __future__ import annotations

import struct
from typing import NamedTuple

VARIABLE = "BENCHMARK_SETTINGS"
STORM_ATTEMPTS = 5
"""The attempts of each run in a retry storm. Only the last one succeeds."""
LOG_LINES = ("Processing order %d.", "Order %d is ready to ship.")
"""The lines that each run of `production` logs, with a placeholder for its number."""
START = struct.Struct("qqd")
"""The record that a handler appends: the run's number, the PID and the monotonic time."""


class Settings(NamedTuple):
    """The configuration of a measured process, passed as JSON in `VARIABLE`."""

    store: str
    starts: str
    """The path of the file to which handlers append their `START` records."""
    broker: str = ""
    prefix: str = ""
    """The prefix of the keys or queues in the broker."""
    collector: str = ""
    """The URL to which telemetry is exported over OTLP."""
    command: str = ""
    concurrency: int = 10
    payload_bytes: int = 0
    is_large: bool = False
    """Whether the application is large and performs its runs in child processes."""
    barrier: int = 0
    """The number of runs that must have started before any handler returns."""
    fan_out: int = 0
    """The number of children of a durable run."""
    reports: int = 0
    """The number of progress reports in each run."""
    limited_queues: int = 0
    """The number of queues that each have a job with a limit."""
    is_ordered: bool = False
    """Whether the limits are `Ordered` instead of `Rate`."""
    cutoff: float = 0.0
    """The Unix time before which `purge` deletes finished runs."""
