"""Render the contracts that a release must keep. `nox -s snapshots` writes them to `snapshots/`."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import typer
import yaml

import actorjobs as aj
from actorjobs._brokers.job_message import _OPTION_FIELDS, JobMessage
from actorjobs._brokers.rabbitmq import Topology
from actorjobs._brokers.rabbitmq.confirms import build_message
from actorjobs._cli.app import app
from actorjobs.telemetry._metrics.catalog import METRICS
from actorjobs.web._api.endpoints import ENDPOINTS, PREFIX
from actorjobs.web._api.openapi import build_document
from tests.project.compatibility.command_line import describe_command
from tests.project.compatibility.public_api import Package
from tests.support import ROOT

SNAPSHOTS = Path(__file__).with_name("snapshots")
PUBLISHED_AT = datetime(2027, 1, 31, 9, tzinfo=UTC)
FIXED_FIELDS = {
    "id": "01900000-0000-7000-8000-000000000001",
    "traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
    "tracestate": "vendor=value",
    "baggage": "plan=free",
}


@aj.job("mail:welcome", queue="mail", version=2)
async def welcome(email: str) -> None: ...


def render_public_api() -> str:
    return _to_lines(Package(ROOT / "actorjobs").describe())


def render_cli() -> str:
    return _to_lines(describe_command("actorjobs", typer.main.get_command(app)))


def render_messages() -> str:
    """Render the specification, the messages that a `Producer` sends, and the resources that workers declare.

    RabbitMQ refuses to redeclare a queue with other arguments, so they are part of the format.
    """
    unique = aj.Unique(by=("email",), while_="queued")
    retry = aj.Retry(attempts=3, backoff=aj.Exponential())
    examples = {
        "defaults": welcome.options(),
        "delayed": welcome.options(delay=1.5, expires_in=60, priority=0, tenant="acme", unique=unique),
        "scheduled": welcome.options(run_at=PUBLISHED_AT, idempotency_key="ada", on_failed_key="new"),
        "with options": welcome.options(retry=retry, timeout=5, retention=600, tags=["new"], meta={"source": "form"}),
    }
    topology = Topology("NAMESPACE")
    resources = [*topology.shared(), *topology.queue("QUEUE")]
    specification = yaml.safe_load((ROOT / "docs" / "reference" / "asyncapi.yaml").read_text(encoding="utf-8"))
    return _to_json(
        {
            "asyncapi": _without_prose(specification),
            "job messages": {name: _publish(job.envelope("ada@example.org")) for name, job in examples.items()},
            "options": sorted(_OPTION_FIELDS),
            "topology": [f"{type(item).__name__} {json.dumps(asdict(item), sort_keys=True)}" for item in resources],
        }
    )


def _publish(envelope: aj.Envelope) -> dict[str, Any]:
    message = JobMessage.from_envelope(envelope.model_copy(update=FIXED_FIELDS), now=PUBLISHED_AT)
    properties = {name: value for name, value in build_message(message, "shop").properties if value not in (None, "")}
    headers = properties["headers"]
    headers["actorjobs-options"] = json.loads(headers["actorjobs-options"])  # The order of its keys varies.
    return {"properties": properties, "body": message.body.decode()}


def render_openapi() -> str:
    document = build_document(PREFIX, ENDPOINTS)
    del document["info"]["version"]
    return _to_json(_without_prose(document))


def render_metrics() -> str:
    return _to_lines(
        f"{metric.name} {metric.prometheus_name} {metric.kind} {metric.unit} [{' '.join(sorted(metric.attributes))}]"
        for metric in sorted(METRICS, key=lambda metric: metric.name)
    )


def _without_prose(node: Any) -> Any:
    """Remove titles and descriptions. A property with such a name is a mapping, so it remains."""
    if isinstance(node, list):
        return [_without_prose(item) for item in node]
    if not isinstance(node, dict):
        return node
    prose = {key for key in ("description", "summary", "title") if isinstance(node.get(key), str)}
    return {key: _without_prose(value) for key, value in node.items() if key not in {*prose, "examples"}}


def _to_lines(lines: Iterable[str]) -> str:
    return "".join(f"{line}\n" for line in lines)


def _to_json(document: Any) -> str:
    return json.dumps(document, indent=1, sort_keys=True) + "\n"


CONTRACTS: dict[str, Callable[[], str]] = {
    "cli.txt": render_cli,
    "messages.json": render_messages,
    "metrics.txt": render_metrics,
    "openapi.json": render_openapi,
    "public-api.txt": render_public_api,
}

if __name__ == "__main__":
    for name, render in CONTRACTS.items():
        (SNAPSHOTS / name).write_text(render(), encoding="utf-8")
