"""An in-memory metric reader with helpers for assertions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader, Metric

SHORT = {"actorjobs.queue.name": "queue", "actorjobs.job.name": "job"}


class Measured:
    """A meter provider for one test, and the metrics that it recorded."""

    def __init__(self) -> None:
        self._reader = InMemoryMetricReader()
        self.provider = MeterProvider(metric_readers=[self._reader])

    def metrics(self) -> dict[str, Metric]:
        data = self._reader.get_metrics_data()
        if data is None:
            return {}
        scopes = [scope for resource in data.resource_metrics for scope in resource.scope_metrics]
        return {metric.name: metric for scope in scopes for metric in scope.metrics}

    def points(self, name: str) -> list[Any]:
        metric = self.metrics().get(name)
        return [] if metric is None else list(metric.data.data_points)

    def values(self, name: str, *by: str) -> dict[Any, float]:
        """Return a metric's values, grouped by the attributes in `by`.

        The value of a histogram is its count. Counters that are still 0 are omitted.
        """
        totals: dict[Any, float] = {}
        metric = self.metrics().get(name)
        for point in [] if metric is None else metric.data.data_points:
            key = tuple(point.attributes.get(attribute) for attribute in by)
            value = point.count if hasattr(point, "bucket_counts") else point.value
            if value == 0 and getattr(metric.data, "is_monotonic", False):
                continue
            group = key[0] if len(by) == 1 else key
            totals[group] = totals.get(group, 0) + value
        return totals

    def total(self, name: str) -> float:
        return sum(self.values(name).values())

    def sum(self, name: str) -> float:
        """Return the sum of a histogram's recorded values."""
        return sum(point.sum for point in self.points(name))

    async def until(self, condition: Callable[[], bool], within: float = 60.0) -> None:
        """Poll until the condition is true."""
        async with asyncio.timeout(within):
            while not condition():
                await asyncio.sleep(0.02)
