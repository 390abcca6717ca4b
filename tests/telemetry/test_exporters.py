"""The choice of the OTLP protocol and URL, and backends that take only traces."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

from actorjobs._codec import truncate_error
from actorjobs.telemetry._exporters import build_http_url, choose_protocol, create_exporters
from actorjobs.telemetry._tracing.errors import record as record_error
from actorjobs.telemetry.setup import MAX_PENDING_SPANS, ProviderSetup
from tests.telemetry.support.trace_backend import serve_traces
from tests.telemetry.tracing.test_errors import catch, chained

GRPC = "grpc"
HTTP = "http/protobuf"


@pytest.fixture(autouse=True)
def _isolate(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.startswith("OTEL_")]:
        monkeypatch.delenv(name)
    for module in ("grpc.exporter", "http.metric_exporter"):
        monkeypatch.setattr(logging.getLogger(f"opentelemetry.exporter.otlp.proto.{module}"), "filters", [])


@pytest.mark.parametrize(
    ("endpoint", "protocol"),
    [
        ("", GRPC),
        ("http://collector:4317", GRPC),
        ("http://collector:4317/v1/traces", GRPC),
        ("https://collector/", GRPC),
        ("collector:4317", GRPC),
        ("unix:///run/otel.sock", GRPC),
        ("http://collector:4318", HTTP),
        ("HTTP://[::1]:4318/", HTTP),
        ("collector:4318", HTTP),
        ("https://collector/otlp", HTTP),
    ],
)
def test_protocol_follows_from_the_endpoint(monkeypatch: pytest.MonkeyPatch, endpoint: str, protocol: str) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint)
    assert choose_protocol("traces") == protocol


def test_each_signal_has_its_own_protocol(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "http://collector:4317")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_METRICS_ENDPOINT", "http://collector:4318")
    assert (choose_protocol("traces"), choose_protocol("metrics")) == (GRPC, HTTP)
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", "gRPC")
    assert choose_protocol("metrics") == GRPC


@pytest.mark.parametrize(
    ("variable", "path", "signal", "expected"),
    [
        ("ENDPOINT", "", "traces", "/v1/traces"),
        ("ENDPOINT", "/otlp/", "traces", "/otlp/v1/traces"),
        ("ENDPOINT", "/v1/traces", "traces", "/v1/traces"),
        ("ENDPOINT", "/otlp/v1/traces", "metrics", "/otlp/v1/metrics"),
        ("TRACES_ENDPOINT", "", "traces", "/v1/traces"),
        ("TRACES_ENDPOINT", "/ingest?key=A", "traces", "/ingest?key=A"),
    ],
)
def test_http_url_has_the_path_of_its_signal_once(
    monkeypatch: pytest.MonkeyPatch, variable: str, path: str, signal: str, expected: str
) -> None:
    monkeypatch.setenv(f"OTEL_EXPORTER_OTLP_{variable}", f"http://collector:4318{path}")
    assert build_http_url(signal) == f"http://collector:4318{expected}"


def test_signal_endpoint_with_an_explicit_protocol_is_used_as_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://collector:4318/")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_PROTOCOL", HTTP)
    assert build_http_url("traces") == "http://collector:4318/"


def test_http_endpoint_needs_a_scheme(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", "collector:4318")
    assert create_exporters("traces") == []
    assert "must start with http:// or https://" in caplog.text


@pytest.fixture(params=[HTTP, pytest.param(GRPC, marks=pytest.mark.slow)])
def spans(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[tuple[str, str]]]:
    """The spans of a backend that takes only traces, and that the general endpoint names."""
    with serve_traces(request.param) as (url, received):
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", url)
        yield received


def export_metrics_twice() -> None:
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader])
    provider.get_meter("shop").create_counter("orders").add(1)
    [exporter] = create_exporters("metrics")
    for _ in range(2):
        exporter.export(reader.get_metrics_data())
    exporter.shutdown()
    provider.shutdown()


@pytest.mark.usefixtures("spans")
def test_backend_without_metrics_causes_one_notice(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "actorjobs.telemetry")
    export_metrics_twice()
    [record] = caplog.records
    assert record.levelno == logging.INFO
    assert "OTEL_METRICS_EXPORTER=none" in record.message


@pytest.mark.usefixtures("spans")
def test_explicitly_requested_metrics_keep_their_errors(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("OTEL_METRICS_EXPORTER", "otlp")
    export_metrics_twice()
    assert [record.levelno for record in caplog.records] == [logging.ERROR] * 2


@pytest.mark.parametrize(("variable", "size"), [("", MAX_PENDING_SPANS), ("600", None)])
def test_span_queue_is_large_unless_the_environment_sizes_it(
    monkeypatch: pytest.MonkeyPatch, variable: str, size: int | None
) -> None:
    monkeypatch.setattr("opentelemetry.trace._TRACER_PROVIDER", None)
    monkeypatch.setattr("opentelemetry.trace.set_tracer_provider", lambda _provider: None)
    monkeypatch.setattr("actorjobs.telemetry.setup._service_name", None)
    monkeypatch.setenv("OTEL_TRACES_EXPORTER", "console")
    monkeypatch.setenv("OTEL_BSP_MAX_QUEUE_SIZE", variable)
    sizes: list[int | None] = []

    def create_processor(_exporter: object, max_queue_size: int | None, **_options: object) -> SpanProcessor:
        sizes.append(max_queue_size)
        return SpanProcessor()

    monkeypatch.setattr("opentelemetry.sdk.trace.export.BatchSpanProcessor", create_processor)
    ProviderSetup("shop").set_up_traces()
    assert sizes == [size]


def export_failures(monkeypatch: pytest.MonkeyPatch, protocol: str, count: int) -> list[int]:
    """Export spans whose errors exceed the size limits, and return the size of each request."""
    monkeypatch.setattr("opentelemetry.trace._TRACER_PROVIDER", None)
    monkeypatch.setattr("opentelemetry.trace.set_tracer_provider", lambda _provider: None)
    monkeypatch.setattr("actorjobs.telemetry.setup._service_name", None)
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "3600000")
    error = truncate_error(catch(chained))
    sizes: list[int] = []
    with serve_traces(protocol, sizes) as (url, received):
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", url)
        setup = ProviderSetup("shop")
        setup.set_up_traces()
        [provider] = setup.providers
        assert isinstance(provider, TracerProvider)
        for _ in range(count):
            with provider.get_tracer("shop").start_span("attempt") as span:
                record_error(span, error, is_failure=True)
        provider.shutdown()
    assert len(received) == count
    return sizes


@pytest.mark.slow
@pytest.mark.parametrize(("protocol", "count"), [(HTTP, 350), (HTTP, 600), (GRPC, 600)])
def test_burst_of_failures_fits_one_megabyte_per_request(
    monkeypatch: pytest.MonkeyPatch, protocol: str, count: int
) -> None:
    sizes = export_failures(monkeypatch, protocol, count)
    assert max(sizes) < 1_000_000 < sum(sizes)


@pytest.mark.slow_variants
@pytest.mark.parametrize(("size", "count", "requests"), [("2", 6, 3), ("300", 300, 1)])
def test_environment_sizes_the_batch(monkeypatch: pytest.MonkeyPatch, size: str, count: int, requests: int) -> None:
    monkeypatch.setenv("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", size)
    assert len(export_failures(monkeypatch, HTTP, count)) == requests
