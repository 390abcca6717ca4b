"""The rules and dashboards in deploy/ work with real workers, by scraping and over OTLP.

Prometheus scrapes each worker, which also pushes to VictoriaMetrics. Both evaluate the
unmodified rules, so the broker test takes as long as their `for` clauses.
"""

from __future__ import annotations

import asyncio
import math
import os
import re
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

import pytest

import actorjobs as aj
from actorjobs.telemetry._metrics.catalog import METRICS
from tests.brokers.topologies import forget
from tests.support import ROOT
from tests.support.ports import free_port
from tests.support.rabbitmq.nodes import Node, has_programs
from tests.support.rabbitmq.proxy import Proxy
from tests.telemetry.metrics.test_dashboards import NAMES, RULES, expand_variables, expressions, rules
from tests.telemetry.support import fleet, promql
from tests.telemetry.support.prometheus import Programs, Prometheus, running_prometheus, running_victoriametrics

pytestmark = [pytest.mark.long, pytest.mark.server("victoriametrics")]

WAIT_SECONDS = 400
UNEXERCISED = {"actorjobs_settles_stale_total", "actorjobs_leases_lost_total", "actorjobs_observations_dropped_total"}
"""Counters that stay at 0, because the workload does not trigger them."""
INCIDENT_SELECTOR = re.compile(
    r"^actorjobs:(\w+_(failing|unreachable|stuck|saturated|delayed|alarm|stopped)|(dispatch|worker)_failed)"
    r"|^actorjobs:(no_workers|crash_loop|outage)"
    r'|component=~?"(lease|queue|broker)|SchemaOutdated|="suspended"|^ALERTS'
)
"""Matches the selectors that have no data while the workers are healthy."""


@dataclass(frozen=True)
class Deployment:
    """A namespace with up to two worker processes, and a monitoring server per path."""

    store: str
    namespace: str
    ports: list[int]
    servers: dict[str, Prometheus]

    def client(self) -> AbstractAsyncContextManager[aj.Runtime]:
        return aj.Runtime(jobs=fleet.JOBS, store=self.store, namespace=self.namespace).client()

    @asynccontextmanager
    async def worker(self, index: int, *options: str, **variables: str) -> AsyncIterator[None]:
        environment = {
            name: value for name, value in os.environ.items() if not name.startswith(("ACTORJOBS_", "OTEL_"))
        }
        environment |= {
            "ACTORJOBS_STORE_URL": self.store,
            "ACTORJOBS_NAMESPACE": self.namespace,
            "OTEL_EXPORTER_OTLP_METRICS_ENDPOINT": f"{self.servers['otlp'].url}/opentelemetry/v1/metrics",
            "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf",
            "OTEL_METRIC_EXPORT_INTERVAL": "3000",
        }
        command = ["worker", f"{fleet.__name__}:runtime", f"--metrics-port={self.ports[index]}", *options]
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "actorjobs", *command, env=environment | variables, cwd=ROOT
        )
        try:
            yield
        finally:
            process.terminate()
            await process.wait()

    async def has_data(self, path: str, query: str) -> bool:
        samples = await asyncio.to_thread(self.servers[path].query, query)
        return any(math.isfinite(float(sample["value"][1])) for sample in samples)

    async def expect(self, *queries: str, paths: tuple[str, ...] = ("scrape", "otlp")) -> None:
        """Wait until each query has returned a finite sample on each path."""
        deadline = time.monotonic() + WAIT_SECONDS
        empty = {(path, query) for path in paths for query in queries}
        while empty := {check for check in empty if not await self.has_data(*check)}:
            assert time.monotonic() < deadline, f"No data for {sorted(empty)}"
            await asyncio.sleep(1)

    async def assert_never_fired(self, alert: str) -> None:
        for path in self.servers:
            assert not await self.has_data(path, f"count_over_time({firing(alert)}[1h])"), path


@pytest.fixture
def deployment(prometheus_programs: Programs, postgres_url: str, tmp_path: Path) -> Iterator[Deployment]:
    first_port = free_port()
    ports = [first_port, first_port + 1]
    targets = [f"127.0.0.1:{port}" for port in ports]
    # The interval is also the timeout, and a busy worker responds slowly.
    job = {"job_name": "workers", "scrape_interval": "15s", "static_configs": [{"targets": targets}]}
    with (
        running_prometheus(prometheus_programs, tmp_path, [], RULES, scrapes=[job]) as scrape,
        running_victoriametrics(tmp_path) as otlp,
    ):
        yield Deployment(postgres_url, f"metrics-{uuid4().hex[:12]}", ports, {"scrape": scrape, "otlp": otlp})


@pytest.fixture
async def broker_url(deployment: Deployment, rabbitmq_server: str) -> AsyncIterator[str]:
    yield rabbitmq_server
    await forget(rabbitmq_server, deployment.namespace, ("emails", "reports"))


def firing(alert: str) -> str:
    return f'ALERTS{{alertname=~"{alert}", alertstate="firing"}}'


def find_selectors(queries: list[str]) -> set[str]:
    """Return each selector with its label matchers, but without its offset."""
    return {str(selector).partition(" offset ")[0] for query in queries for selector in promql.selectors(query)}


async def test_every_panel_and_selector_has_data(deployment: Deployment, broker_url: str) -> None:
    panels = [expand_variables(expression) for name in NAMES for expression in expressions(name)]
    selectors = find_selectors([*panels, *(rule["expr"] for rule in rules())])
    selectors = {selector for selector in selectors if not INCIDENT_SELECTOR.search(selector)}
    counters = {metric.prometheus_name for metric in METRICS if metric.kind == "counter"} - UNEXERCISED
    variables = {"ACTORJOBS_BROKER_URL": broker_url, "OTEL_RESOURCE_ATTRIBUTES": "service.instance.id=pod,region=eu"}
    async with deployment.client(), deployment.worker(0, "--processes=2", **variables):
        # The processes inherit one instance ID, but must not overwrite each other's series.
        await deployment.expect("sum (actorjobs_worker_slots_limit) == 2 * (5 + 3)", "actorjobs_queue_depth")
        async with aj.Producer(broker_url, namespace=deployment.namespace) as producer:
            await producer.dispatch(fleet.feed.envelope(0))
        await deployment.expect(*panels, *(f"{counter} > 0" for counter in counters))
        await deployment.expect("count (count by (instance) (actorjobs_queue_depth)) == 1", paths=("scrape",))
        await deployment.expect('absent(ALERTS{alertname=~"Actorjobs(Broker.+|Metrics.+|NoWorkers)"})')

        await fleet.overflow.dispatch()
        await deployment.expect(*selectors, firing("ActorjobsMetricsOverflow"))
        for server in deployment.servers.values():
            samples = server.query('count by (__name__) ({__name__=~"(actorjobs|messaging)_.+"})')
            assert {sample["metric"]["__name__"] for sample in samples} == set(promql.known_series())


async def test_backlog_that_fails_at_startup_fires_the_dead_letter_alert(deployment: Deployment) -> None:
    async with deployment.client(), deployment.worker(0, "--queues=reports"):
        await fleet.bad.dispatch(0)
        await deployment.expect("count_over_time(actorjobs_dead_letters_total[1h]) >= 2")
        await deployment.assert_never_fired("ActorjobsDeadLetters")

        # This worker exports only when it starts and when it stops.
        async with deployment.worker(1, OTEL_METRIC_EXPORT_INTERVAL="3600000"):
            await deployment.expect(firing("ActorjobsDeadLetters"), paths=("scrape",))
        await deployment.expect(firing("ActorjobsDeadLetters"))
        # The rule does not need the initial 0, so check separately that it arrived.
        await deployment.expect("range_over_time(actorjobs_dead_letters_total[1h]) == 1", paths=("otlp",))


@pytest.mark.skipif(not has_programs(), reason="needs rabbitmq-server")
async def test_broker_faults_fire_their_alerts(deployment: Deployment, tmp_path: Path) -> None:
    async with (
        Node(tmp_path / "node") as node,
        Proxy(node.url) as proxy,
        deployment.client(),
        deployment.worker(0, "--queues=reports", ACTORJOBS_BROKER_URL=node.url),
        deployment.worker(1, "--queues=emails", ACTORJOBS_BROKER_URL=proxy.url),
    ):
        healthy = ("sum (actorjobs_broker_connected) == 2", 'absent(ALERTS{alertname=~"ActorjobsBroker.+"})')
        await deployment.expect(*(f"count_over_time(({query})[10s:1s]) >= 10" for query in healthy))
        await deployment.assert_never_fired("ActorjobsBroker.+")

        proxy.refuse()
        proxy.reset()
        await node.set_alarm(True)
        await fleet.feed.dispatch(0)  # RabbitMQ blocks a connection only when it publishes.
        await deployment.expect(
            firing("ActorjobsBrokerBlocked"),
            'ALERTS{alertname="ActorjobsComponentFailing", actorjobs_worker_component="broker"}',
            f"count ({firing('ActorjobsBroker.+')}) == 1",
        )

        proxy.heal()
        await node.set_alarm(False)
        await deployment.expect(*healthy)
