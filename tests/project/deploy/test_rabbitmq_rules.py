"""The alerting rules for RabbitMQ fire on the metrics of a real node."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml

import actorjobs as aj
from actorjobs._brokers.rabbitmq import Declarer, Topology, connect_first, parse_broker_url
from actorjobs._brokers.rabbitmq.connection import call_driver
from tests.support import ROOT
from tests.support.ports import free_port
from tests.support.rabbitmq.nodes import Node, has_programs
from tests.support.waiting import until
from tests.telemetry.support.prometheus import Programs, Prometheus, running_prometheus

PROMETHEUS = ROOT / "deploy" / "prometheus"
TOPOLOGY = Topology("default")

pytestmark = [pytest.mark.long, pytest.mark.skipif(not has_programs(), reason="needs rabbitmq-server")]


class MonitoredNode(Node):
    """A node with the Prometheus plugin enabled."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.metrics_port = free_port()

    def _write_config(self) -> bool:
        is_new = super()._write_config()
        if is_new:
            (self._directory / "enabled_plugins").write_text("[rabbitmq_prometheus].\n")
            with (self._directory / "rabbitmq.conf").open("a") as config:
                config.write(f"prometheus.tcp.ip = 127.0.0.1\nprometheus.tcp.port = {self.metrics_port}\n")
        return is_new


@aj.job("rules:work", queue="work")
async def work() -> None: ...


def alerting_queues(prometheus: Prometheus, alert: str) -> set[str]:
    """Return the queues for which an alert is pending or firing."""
    return {sample["metric"]["queue"] for sample in prometheus.query(f'ALERTS{{alertname="{alert}"}}')}


async def publish_unreadable_message(node: Node) -> None:
    """Declare a work queue, and publish a message that a worker will reject."""
    async with connect_first(parse_broker_url(node.url), name="test:rules") as connection:
        declarer = Declarer(TOPOLOGY)
        await declarer.shared(connection)
        await declarer.queue(connection, "work")
        channel = await connection.channel(confirms=True)
        await call_driver(channel.basic_publish(b"?", routing_key=TOPOLOGY.work_queue("work")))


async def test_alerts_follow_a_real_node(prometheus_programs: Programs, sqlite_url: str, tmp_path: Path) -> None:
    node = MonitoredNode(tmp_path / "node")
    config = yaml.safe_load((PROMETHEUS / "prometheus.yaml").read_text(encoding="utf-8"))
    # The interval is also the timeout, and a busy node responds slowly.
    local = {"static_configs": [{"targets": [f"127.0.0.1:{node.metrics_port}"]}], "scrape_interval": "5s"}
    scrapes = [scrape | local for scrape in config["scrape_configs"] if scrape["job_name"].startswith("rabbitmq")]
    rules = PROMETHEUS / "rabbitmq-rules.yaml"
    async with node:
        await publish_unreadable_message(node)
        with running_prometheus(prometheus_programs, tmp_path, [], rules, scrapes=scrapes) as prometheus:
            await until(lambda: alerting_queues(prometheus, "ActorjobsRabbitmqNoConsumers"))
            assert alerting_queues(prometheus, "ActorjobsRabbitmqNoConsumers") == {TOPOLOGY.work_queue("work")}
            assert prometheus.alerts() == {"ActorjobsRabbitmqNoConsumers"}

            async with aj.Runtime(jobs=[work], store=sqlite_url, broker=node.url):
                await until(lambda: prometheus.query("rabbitmq_detailed_queue_consumers == 1"))
                await until(lambda: prometheus.alerts() == {"ActorjobsRabbitmqRejectedMessages"})
                assert alerting_queues(prometheus, "ActorjobsRabbitmqRejectedMessages") == {TOPOLOGY.rejected}

            await node.set_alarm(True)
            await until(lambda: "ActorjobsRabbitmqAlarm" in prometheus.alerts())
            assert prometheus.query("rabbitmq_alarms_free_disk_space_watermark == 0")
