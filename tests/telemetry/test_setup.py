"""OpenTelemetry SDK setup by the CLI.

Each case runs in a separate process, because global providers can be set only once.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import textwrap
from typing import Any

import pytest

SCRIPT = """
    import json, logging, sys
    logging.basicConfig(level=logging.WARNING, format="%(message)s")
    {before}
    from opentelemetry import metrics, trace
    from actorjobs.telemetry.setup import configure
    telemetry = configure(service_name="shop" {arguments})
    provider = trace.get_tracer_provider()
    resource = dict(provider.resource.attributes) if hasattr(provider, "resource") else {{}}
    processors = getattr(getattr(provider, "_active_span_processor", None), "_span_processors", ())
    exporters = [type(processor.span_exporter).__module__ for processor in processors]
    report = dict(traces=type(provider).__module__, metrics=type(metrics.get_meter_provider()).__module__,
                  is_configured=bool(telemetry), resource=resource, exporters=exporters)
    assert telemetry.close(5)
    print(json.dumps(report))
"""
SDK = "opentelemetry.sdk"
ENDPOINT = {"OTEL_EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:9"}


def run_configure(before: str = "", arguments: str = "", **variables: str) -> dict[str, Any]:
    """Call `configure` in a new process, and return its providers and log lines."""
    source = textwrap.dedent(SCRIPT).format(before=before, arguments=arguments)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")}
    completed = subprocess.run(
        [sys.executable, "-c", source], env=environment | variables, capture_output=True, text=True, timeout=300
    )
    assert completed.returncode == 0, completed.stderr
    report: dict[str, Any] = json.loads(completed.stdout)
    return {**report, "log": completed.stderr.splitlines()}


def is_sdk(report: dict[str, Any]) -> tuple[bool, bool]:
    return report["traces"].startswith(SDK), report["metrics"].startswith(SDK)


@pytest.mark.long
@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ({}, (False, False)),
        (ENDPOINT, (True, True)),
        ({"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://127.0.0.1:9"}, (True, False)),
        ({"OTEL_TRACES_EXPORTER": "console"}, (True, False)),
        ({"OTEL_METRICS_EXPORTER": "otlp"}, (False, True)),
        (ENDPOINT | {"OTEL_METRICS_EXPORTER": "none"}, (True, False)),
        (ENDPOINT | {"OTEL_TRACES_EXPORTER": "none", "OTEL_METRICS_EXPORTER": "none"}, (False, False)),
        (ENDPOINT | {"OTEL_SDK_DISABLED": "True"}, (False, False)),
    ],
)
def test_environment_selects_the_enabled_signals(variables: dict[str, str], expected: tuple[bool, bool]) -> None:
    report = run_configure(**variables)
    assert is_sdk(report) == expected
    assert report["is_configured"] == any(expected)


@pytest.mark.parametrize(
    ("variables", "exporter"),
    [
        ({}, "grpc"),
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "HTTP/Protobuf", "OTEL_TRACES_EXPORTER": "OTLP"}, "http"),
        ({"OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf", "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL": "grpc"}, "grpc"),
    ],
)
@pytest.mark.slow_variants
def test_environment_selects_the_otlp_protocol(variables: dict[str, str], exporter: str) -> None:
    [module] = run_configure(**ENDPOINT, **variables, OTEL_METRICS_EXPORTER="none")["exporters"]
    assert module.startswith(f"opentelemetry.exporter.otlp.proto.{exporter}.")


@pytest.mark.slow
def test_existing_provider_is_kept() -> None:
    before = (
        "from opentelemetry.sdk.trace import TracerProvider; from opentelemetry import trace as t; "
        "existing = TracerProvider(); t.set_tracer_provider(existing)"
    )
    report = run_configure(before, **ENDPOINT, OTEL_METRICS_EXPORTER="none")
    assert not report["is_configured"]
    assert report["exporters"] == []
    assert report["log"] == []


@pytest.mark.long
def test_resource_identifies_the_service_and_instance() -> None:
    default = run_configure(**ENDPOINT, OTEL_METRICS_EXPORTER="none")["resource"]
    assert default["service.name"] == "shop"
    assert ":" in default["service.instance.id"]
    overridden = run_configure(
        **ENDPOINT,
        OTEL_METRICS_EXPORTER="none",
        OTEL_SERVICE_NAME="till",
        OTEL_RESOURCE_ATTRIBUTES="service.instance.id=one,deployment=eu",
    )["resource"]
    assert (overridden["service.name"], overridden["service.instance.id"], overridden["deployment"]) == (
        "till",
        "one",
        "eu",
    )


@pytest.mark.slow
def test_metric_reader_needs_no_exporter() -> None:
    before = "from opentelemetry.sdk.metrics.export import InMemoryMetricReader"
    report = run_configure(before, ", readers=[InMemoryMetricReader()]")
    assert is_sdk(report) == (False, True)


@pytest.mark.long
def test_missing_extra_logs_one_line() -> None:
    blocked = "opentelemetry.exporter.otlp.proto.grpc.trace_exporter"
    report = run_configure(f"sys.modules[{blocked!r}] = None", **ENDPOINT)
    assert not report["is_configured"]
    [line] = report["log"]
    assert "Install actorjobs[otel]" in line


@pytest.mark.parametrize(
    ("variables", "message"),
    [
        ({"OTEL_METRICS_EXPORTER": "prometheus"}, "Use `actorjobs worker --metrics-port`"),
        ({"OTEL_METRICS_EXPORTER": "bogus"}, "'bogus'"),
        ({"OTEL_METRICS_EXPORTER": "otlp", "OTEL_EXPORTER_OTLP_PROTOCOL": "http/json"}, "'grpc' or 'http/protobuf'"),
    ],
)
@pytest.mark.long
def test_invalid_exporter_does_not_disable_other_readers(variables: dict[str, str], message: str) -> None:
    reader = ", readers=[__import__('opentelemetry.sdk.metrics.export', fromlist=['x']).InMemoryMetricReader()]"
    report = run_configure(arguments=reader, **variables)
    assert is_sdk(report) == (False, True)
    [line] = report["log"]
    assert message in line


@pytest.mark.slow
def test_unknown_propagator_logs_one_line() -> None:
    before = (
        "from actorjobs.telemetry._tracing.propagation import propagator; print(propagator().fields, file=sys.stderr)"
    )
    warning, fields = run_configure(before, OTEL_PROPAGATORS="bogus")["log"]
    assert "OTEL_PROPAGATORS" in warning
    assert "traceparent" in fields
    assert "baggage" in fields


@pytest.mark.slow
def test_propagator_set_later_is_used() -> None:
    before = (
        "from opentelemetry import propagate; from opentelemetry.baggage import propagation; "
        "from actorjobs.telemetry._tracing.propagation import propagator; propagator(); "
        "propagate.set_global_textmap(propagation.W3CBaggagePropagator()); "
        "print(type(propagator()).__name__, file=sys.stderr)"
    )
    assert run_configure(before)["log"] == ["W3CBaggagePropagator"]


@pytest.mark.slow
def test_unknown_exporter_logs_one_line() -> None:
    report = run_configure(OTEL_TRACES_EXPORTER="zipkin9")
    [line] = report["log"]
    assert (
        line == "Failed to create exporter 'zipkin9' for traces: ValueError: No exporter with this name is installed."
    )
    assert is_sdk(report) == (False, False)


@pytest.mark.long
def test_containers_with_the_same_hostname_and_pid_have_distinct_instance_ids() -> None:
    reports = [run_configure("import os; os.getpid = lambda: 1", **ENDPOINT) for _ in range(2)]
    assert len({report["resource"]["service.instance.id"] for report in reports}) == 2
