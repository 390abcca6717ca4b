"""A worker exports its counters before it performs runs."""

from __future__ import annotations

import math
import sys
import threading
import time
from typing import Any

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import (
    MetricExporter,
    MetricExportResult,
    MetricsData,
    PeriodicExportingMetricReader,
)

import actorjobs as aj
from actorjobs._runtime.metrics import RuntimeMetrics
from actorjobs.telemetry._metrics import baseline
from actorjobs.telemetry._metrics.catalog import BROKER_CONNECTED
from tests.conftest import MakeRuntime
from tests.support.waiting import TIMEOUT_SECONDS, until


@aj.job("baseline:broken", retry=aj.Retry(attempts=1))
async def broken() -> None:
    raise ValueError("broken")


class StalledExporter(MetricExporter):
    """An exporter that records each metric's total, then blocks until it is shut down."""

    def __init__(self) -> None:
        super().__init__()
        self.totals: dict[str, float] = {}
        self.has_returned = False
        self._released = threading.Event()

    def export(self, metrics_data: MetricsData, timeout_millis: float = 0, **kwargs: Any) -> MetricExportResult:
        self.totals = {
            metric.name: sum(getattr(point, "value", 0) for point in metric.data.data_points)
            for scope in metrics_data.resource_metrics[0].scope_metrics
            for metric in scope.metrics
        }
        self._released.wait(TIMEOUT_SECONDS / 2)
        self.has_returned = True
        return MetricExportResult.SUCCESS

    def force_flush(self, timeout_millis: float = 0) -> bool:
        return True

    def shutdown(self, timeout_millis: float = 0, **kwargs: Any) -> None:
        self._released.set()


@pytest.fixture
def without_prometheus_exporter(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "opentelemetry.exporter.prometheus", raising=False)


@pytest.mark.usefixtures("without_prometheus_exporter")
async def test_zeros_are_collected_before_a_backlog_fails_without_waiting_for_the_collector(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    exporter = StalledExporter()
    provider = MeterProvider([PeriodicExportingMetricReader(exporter, math.inf)])
    # The application's slow callback gives the run a head start over the collection.
    provider.get_meter("app").create_observable_gauge("slow", [lambda _: time.sleep(0.3) or []])
    monkeypatch.setattr(RuntimeMetrics, "_read", lambda _: {BROKER_CONNECTED: {(): 0}})
    async with make_runtime(broken).client():
        run = await broken.dispatch()
    queues = {"mail": aj.Queue(1, actor=aj.Actor)}
    async with make_runtime(broken, queues=queues, meter_provider=provider) as runtime:
        await runtime.runs.wait(run.id)
        await until(lambda: exporter.totals)
    assert not exporter.has_returned
    provider.shutdown()
    assert exporter.totals["actorjobs.dead_letters"] == exporter.totals["actorjobs.leases.lost"] == 0
    assert exporter.totals["actorjobs.actor.restarts"] == 0
    assert BROKER_CONNECTED.name not in exporter.totals


@pytest.mark.slow
@pytest.mark.usefixtures("without_prometheus_exporter")
async def test_worker_starts_if_the_collection_hangs(
    make_runtime: MakeRuntime, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = threading.Event()
    provider = MeterProvider(shutdown_on_exit=False)
    monkeypatch.setattr(provider, "force_flush", released.wait)
    monkeypatch.setattr(baseline, "COLLECT_TIMEOUT", 0.01)
    async with make_runtime(broken, meter_provider=provider) as runtime:
        await runtime.runs.wait((await broken.dispatch()).id)
    released.set()


@pytest.mark.slow
async def test_first_scrape_has_no_duplicate_series(make_runtime: MakeRuntime) -> None:
    from opentelemetry.exporter.prometheus import PrometheusMetricReader
    from prometheus_client import generate_latest

    provider = MeterProvider([PrometheusMetricReader()])
    async with make_runtime(broken, meter_provider=provider):
        scrape = generate_latest().decode()
    provider.shutdown()
    assert scrape.count("actorjobs_dead_letters_total{") == 1
