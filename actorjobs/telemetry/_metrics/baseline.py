"""Export the counters once before a worker performs runs.

The SDK's first periodic export comes after a minute. Without an earlier sample, a
backend would see no increase for anything that was counted in that minute.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from opentelemetry.metrics import MeterProvider, get_meter_provider

logger = logging.getLogger("actorjobs.telemetry")

COLLECT_TIMEOUT: Final = 1.0
"""Seconds to wait for the SDK to read the counters, which involves no network I/O."""

Flush = Callable[[], object]

_flushes: dict[int, Sequence[Flush]] = {}


class BaselineExport(threading.Thread):
    """A flush in a daemon thread, so that a slow collector delays nothing else."""

    def __init__(self, flush: Flush) -> None:
        super().__init__(name="actorjobs-metrics-baseline", daemon=True)
        self.collected = asyncio.Event()
        self._flush = flush
        self._loop = asyncio.get_running_loop()

    def run(self) -> None:
        try:
            self._flush()
        except Exception as error:
            logger.warning("Failed to export the initial metrics: %s: %s", type(error).__name__, error)
        finally:
            self.mark_collected()

    def mark_collected(self) -> None:
        with suppress(RuntimeError):  # The export can outlast the event loop.
            self._loop.call_soon_threadsafe(self.collected.set)


def register_flushes(provider: MeterProvider, flushes: Sequence[Flush]) -> None:
    """Register the functions that flush the global provider's push-based readers."""
    _flushes[id(provider)] = flushes


async def export_baseline(provider: MeterProvider | None) -> None:
    """Start an export, and wait until the counters are read, but not until they are sent."""
    exports = [BaselineExport(flush) for flush in _find_flushes(get_meter_provider() if provider is None else provider)]
    for export in exports:
        export.start()
    with suppress(TimeoutError):
        async with asyncio.timeout(COLLECT_TIMEOUT):
            for export in exports:
                await export.collected.wait()


def _find_flushes(provider: MeterProvider) -> Sequence[Flush]:
    if id(provider) in _flushes:
        return _flushes[id(provider)]
    # A flushed Prometheus reader (exporter 0.67b1) serves duplicate series in its next scrape,
    # and a provider does not list its readers.
    if "opentelemetry.exporter.prometheus" in sys.modules:
        return []
    flush = getattr(provider, "force_flush", None)  # This method is part of the SDK, but not of the API.
    return [] if flush is None else [flush]
