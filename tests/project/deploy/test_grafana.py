"""The trace dashboards and the stats, checked without a Grafana or Tempo server."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import httpx
import pytest
import yaml

from tests.cli.conftest import Shell
from tests.project.deploy.searches import build_queries
from tests.project.docs.test_publishers import install_node_example
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_SECONDS, until
from tests.telemetry.metrics.test_dashboards import DEPLOY, NAMES, dashboard, expand_variables, expressions
from tests.telemetry.support import promql
from tests.telemetry.support.prometheus import Programs
from tests.telemetry.support.receiver import Received, receiving, wait_for_port

HERE = Path(__file__).parent
Evaluate = Callable[..., list[Any]]


@pytest.fixture(scope="module")
def evaluate(tmp_path_factory: pytest.TempPathFactory) -> Evaluate:
    """Install Grafana's libraries, and return a function that calls evaluate.js."""
    directory = install_node_example(HERE / "grafana", tmp_path_factory.mktemp("grafana"))

    def call(function: str, *inputs: list[Any]) -> list[Any]:
        command = ["node", "evaluate.js", function]
        return json.loads(subprocess.check_output(command, input=json.dumps(inputs), cwd=directory, text=True))

    return call


def variables(name: str) -> dict[str, Any]:
    return {variable["name"]: variable for variable in dashboard(name)["templating"]["list"]}


def stats(name: str) -> dict[str, Any]:
    return {panel["title"]: panel for panel in dashboard(name)["panels"] if panel["type"] == "stat"}


def run_traced_app(shell: Shell) -> dict[str, str]:
    command = [sys.executable, HERE / "traced_app.py"]
    return json.loads(subprocess.check_output(command, cwd=shell.directory, env=shell.environment))


# ---- Traces ----


def test_links_connect_metrics_traces_and_runs() -> None:
    for name in NAMES:
        [link] = dashboard(name)["links"]
        assert link["tags"] == dashboard("traces")["tags"]
        assert link["keepTime"]
        assert link["includeVars"]
        assert set(variables(name)) & set(variables("traces")) == {"queue", "job"}
    for panel in dashboard("traces")["panels"]:
        assert f"/d/{dashboard('trace')['uid']}?var-trace=" in json.dumps(panel)
        assert "${dashboard_url:raw}/runs/" in json.dumps(panel)
    for name in ("traces", "trace"):
        assert set(re.findall(r"\$\{(?!__)(\w+)", json.dumps(dashboard(name)))) == set(variables(name))


@pytest.mark.long
def test_every_search_parses(evaluate: Evaluate) -> None:
    selections: list[dict[str, Any]] = [
        {},
        {"service": "shop", "queue": "mail", "job": "welcome", "tenant": "7", "run": "01ab", "min_duration": "250ms"},
        {"service": "eu/shop", "queue": "mail.eu", "job": "mail:send.v2", "tenant": 'EU\\"acme"'},
        {"service": ["shop", "web"], "queue": ["mail.eu", "default"], "job": ["mail:send.v2", "mail:check"]},
    ]
    queries = [query for selection in selections for query in build_queries(dashboard("traces"), **selection).values()]
    assert evaluate("isValid", *([query] for query in queries)) == [True] * 16
    mistakes = {"&&": "and", "=~": "~=", "consumer": "worker", "select(": "select"}
    assert not any(evaluate("isValid", *([queries[0].replace(old, new)] for old, new in mistakes.items())))


def traceql_fields(span: Received) -> dict[str, str]:
    attributes = {f"span.{name}": value for name, value in span.attributes.items()}
    return attributes | {
        "resource.service.name": span.service,
        "kind": span.kind.lower(),
        "status": span.status.lower(),
    }


def is_match(condition: str, fields: dict[str, str]) -> bool:
    """Evaluate a condition. As in Tempo, a missing attribute matches nothing."""
    if " && " in condition:
        return all(is_match(part, fields) for part in condition.split(" && "))
    if " || " in condition:
        return any(is_match(part, fields) for part in condition.strip("()").split(" || "))
    if condition == "duration > 0s":
        return True
    left, operator, right = condition.split()
    actual = left.strip("`") if left.startswith("`") else fields.get(left)
    pattern = {"=": re.escape, "=~": str}[operator](right.strip("`"))
    return actual is not None and re.fullmatch(pattern, actual) is not None


@pytest.mark.long
async def test_a_worker_exports_everything_that_the_searches_select(tmp_path: Path) -> None:
    shell = Shell(tmp_path)
    with receiving(tmp_path) as receiver:
        shell.environment |= receiver.variables("http/protobuf")
        runs = run_traced_app(shell)
        await until(lambda: len(receiver.spans) == 8)  # Three dispatches and five attempts.
        spans = [traceql_fields(span) for span in receiver.spans]
    names = {run_id: name for name, run_id in runs.items()}

    def search(title: str, **selection: str | list[str]) -> list[str]:
        query = build_queries(dashboard("traces"), **selection)[title]
        condition = query.removeprefix("{ ").partition(" } | ")[0]
        return sorted(names[span["span.actorjobs.run.id"]] for span in spans if is_match(condition, span))

    for query in build_queries(dashboard("traces")).values():
        assert set(re.findall(r"(?:span|resource)\.[\w.]+", query)) <= {field for span in spans for field in span}
    assert search("Failed attempts") == ["dead", "retried"]
    assert search("Failed attempts", tenant="acme.eu") == ["dead"]
    assert search("Failed attempts", service="check", queue="check.eu", job=["check:fail.once", "x"]) == ["retried"]
    for name in ("service", "queue", "job", "tenant"):
        assert search("Failed attempts", **{name: "other"}) == []
    assert search("Retried attempts") == ["retried"]
    assert search("Slowest attempts", min_duration="0s") == ["dead", "retried", "retried", "snoozed", "snoozed"]
    assert search("Run lookup", run=runs["snoozed"], job="other") == ["snoozed"] * 3
    assert search("Run lookup") == []


@pytest.mark.long
def test_tables_link_spans_to_traces_and_runs(evaluate: Evaluate) -> None:
    span_config = {"displayNameFromDS": "Span ID", "links": [{"title": "Explore", "url": ""}]}
    search_fields = [
        {"name": "traceIdHidden", "type": "string", "values": ["12e3"]},
        {"name": "spanID", "type": "string", "values": ["ab"], "config": span_config},
        {"name": "actorjobs.run.id", "type": "string", "values": ["run-1"]},
        {"name": "kind", "type": "string", "values": ["consumer"]},
    ]
    other = {"value": '{"key":"actorjobs.run.id"}', "key": "actorjobs.payload.text"}
    tags = [
        [other],
        None,
        [other, {"value": "run-1", "key": "actorjobs.run.id"}, other],
        [{"key": "actorjobs.run.id", "value": "run-2"}, other],
    ]
    trace_fields = [
        {"name": "operationName", "type": "string", "values": ["POST", "smtp", "send", "process"]},
        {"name": "tags", "type": "other", "values": tags},
    ]
    search, trace = evaluate(
        "tableColumns",
        [dashboard("traces")["panels"][0], search_fields],
        [dashboard("trace")["panels"][0], trace_fields],
    )
    assert search == {
        "Span": {"cells": ["ab"], "links": ["Open the trace"]},
        "Run": {"cells": ["run-1"], "links": ["Open the run"]},
        "Trace": {"cells": ["12e3"], "links": []},
    }
    assert trace == {
        "Name": {"cells": ["send", "process"], "links": []},
        "Run": {"cells": ["run-1", "run-2"], "links": ["Open the run"]},
    }


@pytest.mark.long
def test_web_dashboard_of_the_stack_links_to_grafana(tmp_path: Path) -> None:
    service = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]["dashboard"]
    command = [argument.replace("/etc", str(DEPLOY)) for argument in service["command"]]
    token = tomllib.loads((DEPLOY / "dashboard-tokens.toml").read_text())["visitor"]["token"]
    port = free_port()
    with closing(Shell(tmp_path)) as shell:
        del shell.environment["ACTORJOBS_APP"]
        shell.environment["ACTORJOBS_STORE_URL"] = f"sqlite:///{tmp_path}/jobs.db"
        url = f"http://127.0.0.1:{port}/runs/{run_traced_app(shell)['dead']}"
        shell.start(*command, "--host=127.0.0.1", f"--port={port}")
        wait_for_port(port)
        page = httpx.get(url, headers={"authorization": f"Bearer {token}"}, timeout=TIMEOUT_SECONDS)
    assert re.search(rf"http://localhost:3000/d/{dashboard('trace')['uid']}\?var-trace=[0-9a-f]{{32}}", page.text)


# ---- Stats ----


@pytest.mark.parametrize("name", NAMES)
def test_panels_show_the_current_state_of_the_selected_environments(name: str) -> None:
    for panel in stats(name).values():
        assert all(target["instant"] and not target["range"] for target in panel["targets"])
    for expression in expressions(name):
        assert expression.count('{job=~"$environment"') == len(promql.selectors(expand_variables(expression)))


@pytest.mark.long
def test_missing_data_is_never_green(evaluate: Evaluate) -> None:
    panels = {title: panel for name in NAMES for title, panel in stats(name).items()}
    missing = [[panel, values] for panel in panels.values() for values in ([], ["NaN"])]
    assert set(evaluate("statColor", *missing)) == {"gray"}
    counts = [[panels[title], [value]] for title in ("Processes", "Connected") for value in (0, 1)]
    assert evaluate("statColor", *counts) == ["red", "green", "red", "green"]


def worker_series(environment: str, incident: str | None = None) -> list[dict[str, str]]:
    """Return promtool's input for a worker whose incident starts after 40 of 50 samples."""
    queue = 'actorjobs_queue_name="emails"'
    job = f'{queue},actorjobs_job_name="fleet:mail"'
    samples = "x40 stale" if incident == "killed" else "x50"
    backlog_samples = "x40 stale" if incident in ("killed", "no database") else "x50"
    if incident == "killed, OTLP":  # The series end three minutes before the query, without a stale marker.
        samples = backlog_samples = "x36"
    series = [
        ("queue_depth", f'{queue},actorjobs_queue_state="ready"', f"3{backlog_samples}"),
        ("queue_oldest_age_seconds", queue, f"0{backlog_samples}"),
        ("worker_slots_limit", queue, f"10{samples}"),
        ("worker_slots", f'{queue},actorjobs_slot_state="busy"', f"0{samples}"),
        ("runs_total", f'{job},actorjobs_run_state="succeeded"', f"0+1{samples}"),
        ("runs_total", f'{job},actorjobs_run_state="dead_lettered"', f"0{samples}"),
        ("dead_letters_total", job, f"0{samples}"),
    ]
    if incident in ("no database", "no database, stale backlog"):
        series.append(("worker_errors", 'actorjobs_worker_component="lease"', "_x40 1x10"))
    return [
        {"series": f'actorjobs_{name}{{job="{environment}",instance="worker",{labels}}}', "values": values}
        for name, labels, values in series
    ]


@pytest.mark.parametrize("incident", [None, "killed", "killed, OTLP", "no database", "no database, stale backlog"])
def test_overview_has_no_data_in_an_outage(prometheus_programs: Programs, tmp_path: Path, incident: str | None) -> None:
    panels = stats("overview")
    healthy = dict.fromkeys(panels, 0) | {"Ready": 3, "Processes": 1}
    expected = {"staging": healthy, "production": healthy, ".*": healthy | {"Ready": 6, "Processes": 2}}
    if incident is not None:
        expected |= {"production": {"Processes": 0}, ".*": {"Processes": 1}}
    checks = [
        {
            "expr": expand_variables(panel["targets"][0]["expr"].replace("$environment", environment)),
            "eval_time": "12m",
            "exp_samples": [{"labels": "{}", "value": values[title]}] if title in values else [],
        }
        for environment, values in expected.items()
        for title, panel in panels.items()
    ]
    series = worker_series("staging") + worker_series("production", incident)
    path = tmp_path / "stats.yaml"
    path.write_text(json.dumps({"tests": [{"interval": "15s", "input_series": series, "promql_expr_test": checks}]}))
    subprocess.run([prometheus_programs.promtool, "test", "rules", path], check=True)
