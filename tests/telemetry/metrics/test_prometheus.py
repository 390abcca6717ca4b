"""The scrape endpoint, and the names of metrics in Prometheus."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest
from opentelemetry.sdk.metrics import MeterProvider

from actorjobs._support.platform import listen_on_all_interfaces
from actorjobs.errors import InvalidOption
from actorjobs.telemetry._metrics import prometheus as metrics_prometheus
from actorjobs.telemetry._metrics.catalog import METRICS, RETRIES
from actorjobs.telemetry._metrics.instruments import get_meters
from tests.support import ROOT
from tests.support.ports import free_port, list_loopback_hosts
from tests.telemetry.support import promql
from tests.telemetry.support.prometheus import fetch

WITH_PROVIDER = """
import sys

from opentelemetry import metrics
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

from actorjobs.telemetry._metrics.catalog import RETRIES
from actorjobs.telemetry._metrics.instruments import get_meters
from actorjobs.telemetry._metrics.prometheus import MetricsServer
from tests.telemetry.support.prometheus import fetch

reader = InMemoryMetricReader()
metrics.set_meter_provider(MeterProvider([reader]))
server = MetricsServer(port=int(sys.argv[1]))
server.start()
server.create_reader()
get_meters(None).count(RETRIES, ("work", "test:work"), 3)
assert fetch(f"http://127.0.0.1:{server.port}/metrics").count("actorjobs_retries_total{") == 1
assert "actorjobs.retries" in reader.get_metrics_data().to_json()
"""


def test_port_in_use_raises_a_clear_error() -> None:
    with listen_on_all_interfaces(0) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(InvalidOption, match=f"Cannot listen on metrics port {port}: Address already in use"):
            metrics_prometheus.MetricsServer(port=port).start()


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(MeterProvider, "add_metric_reader"), reason="needs opentelemetry-sdk 1.43")
def test_existing_meter_provider_is_served_and_keeps_its_readers() -> None:
    # In this process, other tests have imported the Prometheus exporter.
    subprocess.run([sys.executable, "-c", WITH_PROVIDER, str(free_port())], cwd=ROOT, check=True)


def test_meter_provider_that_cannot_add_a_reader_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("opentelemetry.metrics._internal._METER_PROVIDER", MeterProvider())
    monkeypatch.delattr(MeterProvider, "add_metric_reader", raising=False)
    monkeypatch.delitem(sys.modules, "opentelemetry.exporter.prometheus", raising=False)
    with pytest.raises(InvalidOption, match=r"opentelemetry-sdk 1\.43 or later"):
        metrics_prometheus.MetricsServer(port=free_port()).create_reader()


def test_second_prometheus_exporter_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    from opentelemetry.exporter.prometheus import PrometheusMetricReader

    provider = MeterProvider(metric_readers=[PrometheusMetricReader()])
    monkeypatch.setattr("opentelemetry.metrics._internal._METER_PROVIDER", provider)
    with pytest.raises(InvalidOption, match="must be the only Prometheus exporter"):
        metrics_prometheus.MetricsServer(port=free_port()).create_reader()
    provider.shutdown()


def test_server_serves_metrics_until_stopped() -> None:
    server = metrics_prometheus.MetricsServer(port=free_port())
    server.start()
    reader = server.create_reader()
    provider = MeterProvider(metric_readers=[reader])
    meters = get_meters(provider)
    assert meters is not None
    meters.count(RETRIES, ("work", "test:work"), 3)
    url = f"http://127.0.0.1:{server.port}/metrics"
    [line] = [line for line in fetch(url).splitlines() if line.startswith("actorjobs_retries_total{")]
    assert line.endswith(" 3.0")
    for host in list_loopback_hosts():
        assert line in fetch(f"http://{host}:{server.port}/metrics")
    provider.shutdown()
    server.stop()
    server.stop()  # Stopping is idempotent.
    with pytest.raises(OSError, match="refused"):
        fetch(url)


def test_catalog_names_match_the_prometheus_exporter() -> None:
    from opentelemetry.exporter.prometheus import PrometheusMetricReader
    from opentelemetry.sdk.metrics.export import MetricReader
    from prometheus_client import generate_latest

    reader: MetricReader = PrometheusMetricReader()
    provider = MeterProvider(metric_readers=[reader])
    meters = get_meters(provider)
    assert meters is not None
    reading: dict[object, dict[tuple[str, ...], float]] = {}
    for metric in METRICS:
        values = tuple(f"v{n}" for n, _ in enumerate(metric.attributes))
        match metric.kind:
            case "counter":
                meters.count(metric, values)
            case "histogram":
                meters.record(metric, 0.1, values)
            case _:
                reading[metric] = {values: 1.0}
    meters.attach(lambda: reading)  # type: ignore[arg-type,return-value]
    exported = set(re.findall(r"^(?:actorjobs|messaging)_\w+", generate_latest().decode(), re.MULTILINE))
    assert exported == set(promql.known_series())
    provider.shutdown()


def test_catalog_names_match_the_otlp_translation() -> None:
    """Apply https://opentelemetry.io/docs/specs/otel/compatibility/prometheus_and_openmetrics/."""
    for metric in METRICS:
        suffixes = {"": [], "s": ["seconds"], "1": ["ratio"] if metric.kind == "gauge" else []}
        words = re.split(r"[._]+", metric.name)
        words += [suffix for suffix in suffixes[re.sub(r"\{.*\}", "", metric.unit)] if suffix not in words]
        if metric.kind == "counter":
            words = [*(word for word in words if word != "total"), "total"]
        assert "_".join(words) == metric.prometheus_name
