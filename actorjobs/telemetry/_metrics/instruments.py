"""Create a meter provider's instruments from the metric catalog.

Counters are plain numbers that the SDK reads at export time, which is cheaper than
calling an instrument for every run. Gauges are read the same way.
"""

from __future__ import annotations

import logging
import threading
import weakref
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from importlib.metadata import PackageNotFoundError
from operator import add
from typing import Final, TypeAlias

from opentelemetry.metrics import CallbackOptions, Meter, MeterProvider, Observation, get_meter_provider

from actorjobs._support.version import installed_version
from actorjobs.telemetry._conventions import SCHEMA_URL, SCOPE
from actorjobs.telemetry._metrics.baseline import BaselineExport
from actorjobs.telemetry._metrics.catalog import METRICS, InstrumentKind, Metric

__all__ = ["MeterProvider", "Meters", "Reading", "Values", "get_meters"]

logger = logging.getLogger("actorjobs.telemetry")

MAX_SERIES: Final = 2000
"""The SDK's default cardinality limit. Further series share one overflow series."""

Values: TypeAlias = tuple[str | None, ...]
"""A metric's attribute values in catalog order. `None` omits an attribute."""

Attributes: TypeAlias = dict[str, str | bool]

Reading: TypeAlias = Mapping[Metric, Mapping[Values, float]]
"""The current values of gauges and sums."""


class _Series:
    """A cache of the attribute dictionary for each series of a metric."""

    def __init__(self, metric: Metric) -> None:
        self._names = metric.attributes
        self._cache: dict[Values | None, Attributes] = {None: {"otel.metric.overflow": True}}

    def attributes(self, values: Values | None) -> Attributes:
        """Return the attributes of a series. `None` selects the overflow series."""
        attributes = self._cache.get(values)
        if attributes is None:
            if values is None or len(self._cache) > MAX_SERIES:
                return self._cache[None]
            pairs = zip(self._names, values, strict=True)
            self._cache[values] = {name: value for name, value in pairs if value is not None}
            return self._cache[values]
        return attributes


class _Counter:
    def __init__(self, metric: Metric) -> None:
        self._series = _Series(metric)
        self._lock = threading.Lock()
        self._counts: dict[Values | None, int] = {}

    def add(self, values: Values, count: int) -> None:
        # Dispatches with `tx=` can be counted from the caller's thread.
        with self._lock:
            key = values if values in self._counts or len(self._counts) < MAX_SERIES else None
            self._counts[key] = self._counts.get(key, 0) + count

    def read(self, _options: CallbackOptions) -> Iterable[Observation]:
        with self._lock:
            counts = list(self._counts.items())
        return [Observation(count, self._series.attributes(values)) for values, count in counts]


class _Histogram:
    def __init__(self, metric: Metric, meter: Meter) -> None:
        self._series = _Series(metric)
        self._name = metric.name
        self._has_failed = False
        create = partial(meter.create_histogram, metric.name, metric.unit, metric.description)
        try:
            self._histogram = create(explicit_bucket_boundaries_advisory=metric.bounds)
        except TypeError:  # The provider implements a version of the API before 1.30.
            self._histogram = create()

    def record(self, seconds: float, values: Values) -> None:
        try:
            self._histogram.record(seconds, self._series.attributes(values))
        except Exception:
            if not self._has_failed:
                logger.exception("Failed to record metric %s. Further failures are not logged.", self._name)
            self._has_failed = True


class Meters:
    """The instruments of one meter provider.

    All runtimes share them, because the SDK would ignore a second set.
    """

    def __init__(self, meter: Meter) -> None:
        self._counts: dict[Metric, _Counter] = {}
        self._durations: dict[Metric, _Histogram] = {}
        self._sources: list[Callable[[], Reading]] = []
        # The SDK reads instruments in this order, so it has read every counter when it reaches a gauge.
        for metric in sorted(METRICS, key=lambda metric: metric.kind is not InstrumentKind.COUNTER):
            self._create_instrument(meter, metric)

    def _create_instrument(self, meter: Meter, metric: Metric) -> None:
        name = metric.name
        description = metric.description
        match metric.kind:
            case InstrumentKind.HISTOGRAM:
                self._durations[metric] = _Histogram(metric, meter)
            case InstrumentKind.COUNTER:
                count = _Counter(metric)
                self._counts[metric] = count
                meter.create_observable_counter(name, [count.read], metric.unit, description)
            case InstrumentKind.SUM:
                meter.create_observable_up_down_counter(name, [self._reader(metric, add)], metric.unit, description)
            case InstrumentKind.GAUGE:
                meter.create_observable_gauge(name, [self._reader(metric, max)], metric.unit, description)

    def count(self, metric: Metric, values: Values, count: int = 1) -> None:
        self._counts[metric].add(values, count)

    def record(self, metric: Metric, seconds: float, values: Values = ()) -> None:
        self._durations[metric].record(seconds, values)

    def attach(self, source: Callable[[], Reading]) -> None:
        """Register a source of gauge and sum values.

        The exporter's thread calls `source`, so it must not block.
        """
        self._sources.append(source)

    def detach(self, source: Callable[[], Reading]) -> None:
        if source in self._sources:
            self._sources.remove(source)

    def _reader(
        self, metric: Metric, merge: Callable[[float, float], float]
    ) -> Callable[[CallbackOptions], Iterable[Observation]]:
        series = _Series(metric)

        def read(_options: CallbackOptions) -> Iterable[Observation]:
            thread = threading.current_thread()
            if isinstance(thread, BaselineExport):
                thread.mark_collected()
                return []  # A worker that is still connecting would report the broker as disconnected.
            merged: dict[Values, float] = {}
            for source in tuple(self._sources):
                for values, number in source().get(metric, {}).items():
                    merged[values] = merge(merged[values], number) if values in merged else number
            return [Observation(number, series.attributes(values)) for values, number in merged.items()]

        return read


_lock = threading.Lock()
_meters: dict[int, tuple[Meters, object]] = {}
"""The instruments by provider ID, because a provider need not be hashable."""


def get_meters(provider: MeterProvider | None) -> Meters | None:
    """Return the instruments of this provider, or of the global provider.

    Return `None` if no SDK is configured or the provider fails.
    """
    try:
        return _get_or_create_meters(get_meter_provider() if provider is None else provider)
    except Exception:
        logger.exception("The meter provider failed, so this runtime will not report metrics")
        return None


def _get_or_create_meters(provider: MeterProvider) -> Meters | None:
    key = id(provider)
    with _lock:
        if key not in _meters:
            meter = provider.get_meter(SCOPE, _version(), schema_url=SCHEMA_URL)
            if type(meter).__module__.startswith("opentelemetry.metrics"):
                # This is the API's no-op provider.
                return None
            _meters[key] = Meters(meter), _reserve_id(provider)
        return _meters[key][0]


def _reserve_id(provider: MeterProvider) -> object:
    """Return an object that keeps another provider from inheriting this one's entry."""
    try:
        return weakref.finalize(provider, _meters.pop, id(provider), None)
    except TypeError:  # It does not support weak references.
        return provider


def _version() -> str | None:
    try:
        return installed_version()
    except PackageNotFoundError:
        return None
