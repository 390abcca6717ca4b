"""Check a running Compose stack as an anonymous visitor of Grafana.

The nightly workflow runs this module, which needs only the standard library.
"""

from __future__ import annotations

import json
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.project.deploy.searches import build_queries

GRAFANA = "http://127.0.0.1:3000"
TEMPO = f"{GRAFANA}/api/datasources/proxy/uid/tempo"
PROMETHEUS = f"{GRAFANA}/api/datasources/proxy/uid/prometheus"
TIMEOUT_SECONDS = 300


def fetch(url: str, body: object = None, headers: dict[str, str] | None = None) -> str:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"content-type": "application/json", **(headers or {})})
    with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
        return response.read().decode()


def retry(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Call a function until it succeeds, because servers start and spans arrive late."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        try:
            return function(*arguments, **options)
        except (OSError, AssertionError):
            time.sleep(2)
    return function(*arguments, **options)


def fetch_dashboard(name: str) -> Any:
    return json.loads(fetch(f"{GRAFANA}/api/dashboards/uid/actorjobs-{name}"))["dashboard"]


def check_search(title: str, run_ids: set[str], **selection: str | list[str]) -> str:
    """Assert that a table lists exactly these runs, and return its first trace ID."""
    board = fetch_dashboard("traces")
    [target] = [panel["targets"][0] for panel in board["panels"] if panel["title"] == title]
    query = build_queries(board, **selection)[title]
    now = int(time.time())
    parameters = {"q": query, "limit": target["limit"], "spss": target["spss"], "start": now - 3600, "end": now}
    traces = json.loads(fetch(f"{TEMPO}/api/search?{urllib.parse.urlencode(parameters)}")).get("traces", [])
    spans = [span for trace in traces for span in trace["spanSets"][0]["spans"]]
    tags = [tag for span in spans for tag in span["attributes"] if tag["key"] == "actorjobs.run.id"]
    assert {tag["value"]["stringValue"] for tag in tags} == run_ids, (query, traces)
    return traces[0]["traceID"]


def check_trace(trace_id: str) -> None:
    """Send the request of the traces panel, and check the fields that the table uses."""
    fetch_dashboard("trace")
    query = {"refId": "A", "datasource": {"uid": "tempo"}, "queryType": "traceId", "query": trace_id}
    response = json.loads(fetch(f"{GRAFANA}/api/ds/query", {"queries": [query], "from": "0", "to": "0"}))
    [frame] = response["results"]["A"]["frames"]
    names = [field["name"] for field in frame["schema"]["fields"]]
    columns = dict(zip(names, frame["data"]["values"], strict=True))
    assert {"send orders:confirm", "process orders:confirm"} <= set(columns["operationName"]), columns
    assert "actorjobs.run.id" in {tag["key"] for tags in columns["tags"] for tag in tags or ()}, columns


def check_metrics() -> None:
    environments = json.loads(fetch(f"{PROMETHEUS}/api/v1/label/job/values"))["data"]
    assert {"actorjobs", "orders-web"} <= set(environments), environments


def main() -> None:
    retry(fetch, f"{TEMPO}/ready")
    retry(fetch, "http://127.0.0.1:8000/openapi.json")
    order = json.loads(fetch("http://127.0.0.1:8000/orders", {"number": 7, "seconds": 2}, {"x-tenant": "acme"}))["run"]
    program = Path(__file__).with_name("traced_app.py").read_bytes()
    runs = json.loads(subprocess.check_output(["docker", "compose", "exec", "-T", "worker", "python"], input=program))

    failed = {runs["retried"], runs["dead"]}
    retry(check_search, "Failed attempts", failed)
    retry(check_search, "Failed attempts", failed, queue="check.eu", job=["check:fail", "check:fail.once"])
    retry(check_search, "Failed attempts", {runs["dead"]}, job="check:fail")
    retry(check_search, "Failed attempts", {runs["dead"]}, tenant="acme.eu")
    retry(check_search, "Retried attempts", {runs["retried"]})
    retry(check_search, "Slowest attempts", {order}, service="orders-worker", queue="default")
    trace_id = retry(check_search, "Run lookup", {order}, run=order)
    retry(check_trace, trace_id)
    retry(check_metrics)

    page = retry(fetch, f"http://127.0.0.1:8090/runs/{order}", headers={"authorization": "Bearer only-for-trying-it"})
    assert f"/d/actorjobs-trace?var-trace={trace_id.zfill(32)}" in page


if __name__ == "__main__":
    main()
