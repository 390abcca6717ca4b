"""Every dashboard panel has data when Prometheus scrapes real worker processes."""

from __future__ import annotations

import asyncio
import json
import math
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from uuid import uuid4

import pytest
from opentelemetry.sdk.metrics import MeterProvider

from actorjobs import Producer
from actorjobs.errors import InvalidOption
from actorjobs.telemetry._metrics import prometheus as metrics_prometheus
from actorjobs.telemetry._metrics.catalog import METRICS, RETRIES
from actorjobs.telemetry._metrics.instruments import get_meters
from tests.brokers.topologies import forget
from tests.support.ports import free_port
from tests.telemetry.metrics.test_dashboards import NAMES, RULES, expand_variables, expressions
from tests.telemetry.support import promql
from tests.telemetry.support.fleet import report
from tests.telemetry.support.prometheus import Programs, Prometheus, fetch, running_prometheus

ROOT = Path(__file__).parents[3]
THIRD_PARTY_PREFIXES = ("python_", "process_", "target_info")
UNEXERCISED = {"actorjobs_settles_stale_total", "actorjobs_leases_lost_total", "actorjobs_observations_dropped_total"}
"""Counters that stay at 0, because nothing in this test triggers them."""


class Fleet:
    """Two worker processes on PostgreSQL and RabbitMQ, kept busy by a job that dispatches others."""

    def __init__(self, environment: dict[str, str], ports: list[int]) -> None:
        self._environment = environment
        self.ports = ports

    def run(self, *arguments: str) -> None:
        completed = subprocess.run(
            self._command(*arguments), env=self._environment, capture_output=True, text=True, cwd=ROOT
        )
        assert completed.returncode == 0, completed.stderr

    def start(self, log: Path) -> subprocess.Popen[bytes]:
        options = ("--processes", str(len(self.ports)), "--metrics-port", str(self.ports[0]))
        with log.open("w") as output:
            command = self._command("worker", "tests.telemetry.support.fleet:runtime", *options)
            return subprocess.Popen(command, env=self._environment, stdout=output, stderr=output, cwd=ROOT)

    def _command(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "actorjobs", *arguments]


@pytest.fixture
def fleet(postgres_url: str, rabbitmq_server: str, tmp_path: Path) -> Iterator[Fleet]:
    namespace = f"metrics-{uuid4().hex[:12]}"
    environment = {k: v for k, v in os.environ.items() if not k.startswith(("ACTORJOBS_", "OTEL_"))}
    environment |= {"ACTORJOBS_STORE_URL": postgres_url, "ACTORJOBS_BROKER_URL": rabbitmq_server}
    environment["ACTORJOBS_NAMESPACE"] = namespace
    fleet = Fleet(environment, two_free_ports())
    fleet.run("dispatch", "fleet:feed", json.dumps({"n": 0}), "--app", "tests.telemetry.support.fleet:runtime")
    fleet.run("topology", "apply", "--app", "tests.telemetry.support.fleet:runtime")
    asyncio.run(publish_job(rabbitmq_server, namespace))
    process = fleet.start(tmp_path / "workers.log")
    try:
        yield fleet
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(60)
        asyncio.run(forget(rabbitmq_server, namespace, ("emails", "reports")))


async def publish_job(broker: str, namespace: str) -> None:
    async with Producer(broker, namespace=namespace) as producer:
        await producer.accept(report.envelope(0))


def two_free_ports() -> list[int]:
    while True:
        first = free_port()
        with socket.socket() as probe:
            if first < 65535 and probe.connect_ex(("127.0.0.1", first + 1)) != 0:
                return [first, first + 1]


def has_data(prometheus: Prometheus, expression: str) -> bool:
    """Return whether the expression has a finite sample."""
    values = [float(sample["value"][1]) for sample in prometheus.query(expand_variables(expression))]
    return any(math.isfinite(value) for value in values)


def wait_for(condition: Callable[[], bool], timeout: float) -> bool:
    deadline = time.monotonic() + timeout
    while not (satisfied := condition()) and time.monotonic() < deadline:
        time.sleep(0.5)
    return satisfied


def reports_queue_depth(port: int) -> bool:
    try:
        return "actorjobs_queue_depth" in fetch(f"http://127.0.0.1:{port}/metrics")
    except OSError:
        return False


@pytest.mark.long
@pytest.mark.system
def test_every_panel_has_data(fleet: Fleet, prometheus_programs: Programs, tmp_path: Path) -> None:
    with running_prometheus(prometheus_programs, tmp_path, fleet.ports, RULES) as prometheus:
        empty = {(name, expression) for name in NAMES for expression in expressions(name)}

        def all_have_data() -> bool:
            nonlocal empty
            empty = {panel for panel in empty if not has_data(prometheus, panel[1])}
            return not empty

        assert wait_for(all_have_data, 300), f"no data: {empty}\n{(tmp_path / 'workers.log').read_text()[-3000:]}"

        # Every counter that the workload exercises must have increased.
        names = {metric.prometheus_name for metric in METRICS if metric.kind == "counter"} - UNEXERCISED
        increased = {name for name in names if float(prometheus.query(f"sum ({name})")[0]["value"][1]) > 0}
        assert increased == names
        assert float(prometheus.query("count (up == 1)")[0]["value"][1]) == 2
        reporters = "count by (instance) (actorjobs_queue_depth)"
        assert wait_for(lambda: len(prometheus.query(reporters)) == 1, 300)  # One worker reports for both.
        assert float(prometheus.query("sum (actorjobs_worker_slots_limit)")[0]["value"][1]) == 2 * (5 + 3)
        assert wait_for(lambda: "ActorjobsDeadLetters" in prometheus.alerts(), 300)
        unexpected = {"ActorjobsBrokerDisconnected", "ActorjobsBrokerBlocked", "ActorjobsMetricsAbsent"}
        # An alert may be pending from before the first scrape.
        assert wait_for(lambda: not unexpected & prometheus.alerts(), 300)

    [reporter_port] = [port for port in fleet.ports if reports_queue_depth(port)]
    text = fetch(f"http://127.0.0.1:{reporter_port}/metrics")
    served = {line.split("{")[0].split(" ")[0] for line in text.splitlines() if not line.startswith("#")}
    served = {name.removesuffix("_created") for name in served if not name.startswith(THIRD_PARTY_PREFIXES)}
    assert served <= set(promql.known_series())


def test_port_in_use_raises_a_clear_error() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        with pytest.raises(InvalidOption, match=f"Cannot listen on metrics port {port}: Address already in use"):
            metrics_prometheus.MetricsServer(port=port, host="127.0.0.1").start()


def test_existing_meter_provider_is_not_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("opentelemetry.metrics._internal._METER_PROVIDER", MeterProvider())
    port = free_port()
    with pytest.raises(InvalidOption, match="has a meter provider"):
        metrics_prometheus.MetricsServer(port=port, host="127.0.0.1").start()
    with pytest.raises(OSError, match="refused"):
        fetch(f"http://127.0.0.1:{port}/metrics")


def test_server_serves_metrics_until_stopped() -> None:
    server = metrics_prometheus.MetricsServer(port=free_port(), host="127.0.0.1")
    reader = server.start()
    provider = MeterProvider(metric_readers=[reader])
    meters = get_meters(provider)
    assert meters is not None
    meters.count(RETRIES, ("work", "test:work"), 3)
    url = f"http://127.0.0.1:{server.port}/metrics"
    [line] = [line for line in fetch(url).splitlines() if line.startswith("actorjobs_retries_total{")]
    assert line.endswith(" 3.0")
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
