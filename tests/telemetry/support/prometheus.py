"""Run a Prometheus or VictoriaMetrics server for a test."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support import ROOT
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_SECONDS

UNPACKED = ROOT / ".services" / "prometheus" / "usr" / "bin"
NO_PROMETHEUS = "Prometheus is not installed. Run scripts/install/prometheus, then try again."
VICTORIAMETRICS = Path("/var/cache/actorjobs/newest/victoriametrics")
NO_VICTORIAMETRICS = (
    "VictoriaMetrics is not installed. Run `scripts/install/newest victoriametrics true` as root on Debian."
)


@dataclass(frozen=True)
class Programs:
    """The paths of the Prometheus executables."""

    prometheus: str
    promtool: str


def find_programs() -> Programs | None:
    """Find the executables on PATH, or where scripts/install/prometheus unpacked them."""
    path = os.pathsep.join([os.environ.get("PATH", ""), str(UNPACKED)])
    prometheus, promtool = (shutil.which(name, path=path) for name in ("prometheus", "promtool"))
    return None if prometheus is None or promtool is None else Programs(prometheus, promtool)


def fetch(url: str) -> str:
    with urllib.request.urlopen(url, timeout=TIMEOUT_SECONDS) as response:
        body: bytes = response.read()
        return body.decode()


class Prometheus:
    """A client for the Prometheus HTTP API, which VictoriaMetrics also implements."""

    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}"

    def is_ready(self) -> bool:
        try:
            return "Ready" in fetch(f"{self.url}/-/ready")
        except OSError:
            return False

    def query(self, expression: str) -> list[Any]:
        """Return the current samples of an expression."""
        query_string = urllib.parse.urlencode({"query": expression})
        response = json.loads(fetch(f"{self.url}/api/v1/query?{query_string}"))
        assert response["status"] == "success", response
        result: list[Any] = response["data"]["result"]
        return result

    def alerts(self) -> set[str]:
        """Return the names of all pending and firing alerts."""
        response = json.loads(fetch(f"{self.url}/api/v1/alerts"))
        return {alert["labels"]["alertname"] for alert in response["data"]["alerts"]}


@contextmanager
def running_prometheus(
    programs: Programs, directory: Path, targets: Sequence[int], rules: Path, *, scrapes: Sequence[Any] = ()
) -> Iterator[Prometheus]:
    """Run a Prometheus server that scrapes the local ports in `targets` every second.

    `scrapes` holds additional scrape configurations.
    """
    port = free_port()
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(rules)],
        "scrape_configs": [
            {"job_name": "actorjobs", "static_configs": [{"targets": [f"127.0.0.1:{target}" for target in targets]}]},
            *scrapes,
        ],
    }
    (directory / "prometheus.yml").write_text(json.dumps(config))  # JSON is valid YAML.
    with (directory / "prometheus.log").open("w") as log:
        process = subprocess.Popen(
            [
                programs.prometheus,
                f"--config.file={directory}/prometheus.yml",
                f"--storage.tsdb.path={directory}/data",
                f"--web.listen-address=127.0.0.1:{port}",
            ],
            stdout=log,
            stderr=log,
        )
    try:
        prometheus = Prometheus(port)
        deadline = time.monotonic() + 60
        while not prometheus.is_ready():
            assert process.poll() is None, (directory / "prometheus.log").read_text()
            assert time.monotonic() < deadline, (directory / "prometheus.log").read_text()
            time.sleep(0.1)
        yield prometheus
    finally:
        process.terminate()
        process.wait(60)


@contextmanager
def running_victoriametrics(directory: Path) -> Iterator[Prometheus]:
    """Run a VictoriaMetrics server that receives OTLP and evaluates the rules in deploy/."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("ACTORJOBS_")}
    environment["ACTORJOBS_SERVICES_DIR"] = str(directory)
    services = ROOT / "scripts" / "services"
    try:
        subprocess.run([services, "up", "victoriametrics"], env=environment, check=True)
        yield Prometheus(int((directory / "victoriametrics" / "port").read_text()))
    finally:
        subprocess.run([services, "down", "victoriametrics"], env=environment, check=True)
