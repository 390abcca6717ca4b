"""An aiohttp service and its workers under `opentelemetry-instrument`, exporting over OTLP."""

from __future__ import annotations

import os
import subprocess
import sys
import urllib.request
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_SECONDS, polling, until
from tests.telemetry.support.prometheus import fetch
from tests.telemetry.support.receiver import Receiver, program, receiving, wait_for_port

pytestmark = [
    pytest.mark.long,
    # CI must have the receiver, so this test fails there instead of being skipped.
    pytest.mark.skipif(
        program() is None and os.environ.get("CI") != "true",
        reason="rotel is not installed. It may have no wheel for this platform.",
    ),
]

PACKAGES = (
    "opentelemetry-distro==0.66b1",
    "opentelemetry-exporter-otlp-proto-http==1.45.1",
    "opentelemetry-exporter-prometheus==0.66b1",
    "opentelemetry-instrumentation-aiohttp-server==0.66b1",
    "opentelemetry-instrumentation-logging==0.66b1",
)
APP = "tests.telemetry.support.instrumented_app"
JOBS = ("async", "def", "isolated", "durable", "class")
TRACE_IDS = {"acme": "a" * 32, "globex": "b" * 32}
"""The trace of each tenant's request."""


@pytest.fixture
def site(tmp_path: Path) -> Path:
    # The aiohttp instrumentation pins an older OpenTelemetry SDK, so it cannot be in the lock file.
    site = tmp_path / "site"
    subprocess.check_call([sys.executable, "-m", "uv", "pip", "install", "-q", "--target", site, *PACKAGES])
    return site


@pytest.fixture
def receivers(tmp_path: Path) -> Iterator[dict[str, Receiver]]:
    with ExitStack() as stack:
        receivers = {}
        for signal_name in ("traces", "logs", "metrics"):
            (tmp_path / signal_name).mkdir()
            receivers[signal_name] = stack.enter_context(receiving(tmp_path / signal_name, signal_name))
        yield receivers


@pytest.fixture
def environment(site: Path, receivers: dict[str, Receiver], sqlite_url: str) -> dict[str, str]:
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("ACTORJOBS_", "OTEL_"))}
    for signal_name, receiver in receivers.items():
        endpoint = f"{receiver.url('http/protobuf')}/v1/{signal_name}"
        variables[f"OTEL_EXPORTER_OTLP_{signal_name.upper()}_ENDPOINT"] = endpoint
    return variables | {
        "PYTHONPATH": str(site),
        "ACTORJOBS_STORE_URL": sqlite_url,
        "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf",
        "OTEL_METRIC_EXPORT_INTERVAL": "1000",
    }


@contextmanager
def launching(site: Path, environment: dict[str, str], service: str, *arguments: str) -> Iterator[None]:
    """Run a module under the launcher, and check that it shuts down cleanly."""
    command = [site / "bin" / "opentelemetry-instrument", sys.executable, "-m", *arguments]
    resource = {"OTEL_RESOURCE_ATTRIBUTES": f"service.instance.id={service},service.name={service}"}
    with subprocess.Popen(command, env=environment | resource, cwd=ROOT) as process:
        try:
            yield
        finally:
            process.terminate()
    assert process.returncode == 0


def sign_up(port: int, tenant: str) -> None:
    headers = {"traceparent": f"00-{TRACE_IDS[tenant]}-{'1' * 16}-01", "baggage": f"plan={tenant}-plan"}
    request = urllib.request.Request(f"http://127.0.0.1:{port}/signup?tenant={tenant}", headers=headers)
    urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS).close()


async def test_traces_baggage_logs_and_metrics_are_exported(
    site: Path, environment: dict[str, str], receivers: dict[str, Receiver]
) -> None:
    web_port = free_port()
    metrics_port = free_port()
    worker = ("actorjobs", "worker", f"{APP}:runtime", "--processes=2", f"--metrics-port={metrics_port}")
    attempts = 2 * len(JOBS) * len(TRACE_IDS)
    with launching(site, environment, "web", APP, str(web_port)):
        wait_for_port(web_port, TIMEOUT_SECONDS)
        for tenant in TRACE_IDS:
            sign_up(web_port, tenant)
    with launching(site, environment, "worker", *worker, "--log-attempts"):
        for port in (metrics_port, metrics_port + 1):
            wait_for_port(port, TIMEOUT_SECONDS)
            async for _ in polling():
                if "actorjobs_worker_slots_limit" in fetch(f"http://127.0.0.1:{port}/metrics"):
                    break
        await until(lambda: sum(span.name == "smtp" for span in receivers["traces"].spans) == attempts)
    # The processes have flushed their telemetry, but the receivers print it asynchronously.
    await until(lambda: sum(span.kind == "CONSUMER" for span in receivers["traces"].spans) == attempts)
    await until(lambda: sum(record.trace_id in TRACE_IDS.values() for record in receivers["logs"].logs) >= 2 * attempts)

    spans = {span.span_id: span for span in receivers["traces"].spans}
    assert {span.trace_id for span in spans.values()} == set(TRACE_IDS.values())
    logs = receivers["logs"].logs
    for tenant, trace_id in TRACE_IDS.items():
        trace = [span for span in spans.values() if span.trace_id == trace_id]
        [request] = [span for span in trace if span.kind == "SERVER"]
        expected_edges = Counter[tuple[str, str]]()
        for job in JOBS:
            expected_edges[request.name, f"send {job}"] = 1
            expected_edges[f"send {job}", f"process {job}"] = 2
            expected_edges[f"process {job}", "smtp"] = 2
        edges = Counter((spans[span.parent_id].name, span.name) for span in trace if span is not request)
        assert edges == expected_edges

        for attempt in (span for span in trace if span.kind == "CONSUMER"):
            job = attempt.attributes["actorjobs.job.name"]
            records = [record for record in logs if (record.trace_id, record.span_id) == (trace_id, attempt.span_id)]
            outcome, message = sorted(record.body for record in records)
            assert message == f"Working on {job} for {tenant} with plan {tenant}-plan"
            assert ("attempt 1 failed" if attempt.status == "ERROR" else "attempt 2 succeeded") in outcome

    metrics = receivers["metrics"]
    await until(lambda: len(metrics.find_instance_ids("actorjobs.worker.slots.limit")) == 2)
    assert all(name.startswith("worker:") for name in metrics.find_instance_ids("actorjobs.worker.slots.limit"))
    await until(lambda: {"actorjobs.runs", "messaging.process.duration"} <= metrics.metrics)
    assert "web" in metrics.find_instance_ids("messaging.client.sent.messages")
