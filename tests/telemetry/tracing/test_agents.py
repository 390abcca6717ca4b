"""Sentry and ddtrace report the application's statements, and none of the store's.

Set `IDLE_SECONDS` to also cover the periodic work of an idle worker.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from uuid import uuid4

import msgpack
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from sentry_sdk.envelope import Envelope

from tests.brokers.topologies import forget

pytestmark = pytest.mark.long

APP = Path(__file__).parents[1] / "support" / "agent_app.py"
JOBS = ("async", "def", "isolated", "durable")
STATEMENTS = {f"SELECT '{label}'" for label in (*JOBS, "callback", "request")}


@dataclass
class Sink:
    """A server that receives Sentry's envelopes and ddtrace's traces."""

    address: str = ""
    spans: list[Any] = field(default_factory=list)
    events: list[Any] = field(default_factory=list)

    async def receive(self, request: web.BaseRequest) -> web.Response:
        body = await request.content.read()
        if request.path.endswith("/envelope/"):
            for item in Envelope.deserialize(body):
                if item.type == "span":
                    self.spans += json.loads(item.get_bytes())["items"]
                elif item.type == "event":
                    self.events.append(item.get_event())
        elif request.path == "/v0.4/traces":
            for trace in msgpack.unpackb(body):
                if trace[0]["metrics"]["_sampling_priority_v1"] >= 0:  # Datadog's Agent drops rejected traces.
                    self.spans += trace
        return web.json_response({"rate_by_service": {}})


@pytest.fixture
async def sink() -> AsyncIterator[Sink]:
    sink = Sink()
    async with RawTestServer(sink.receive) as server:
        sink.address = f"127.0.0.1:{server.port}"
        yield sink


@pytest.fixture
async def settings(every_url: str, rabbitmq_server: str) -> AsyncIterator[dict[str, str]]:
    namespace = f"agents-{uuid4().hex[:12]}"
    yield {"ACTORJOBS_STORE_URL": every_url, "ACTORJOBS_BROKER_URL": rabbitmq_server, "ACTORJOBS_NAMESPACE": namespace}
    await forget(rabbitmq_server, namespace)


@pytest.fixture(scope="module")
def ddtrace_site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    # In the development environment, ddtrace would load its pytest plugins into every test run.
    site = tmp_path_factory.mktemp("site")
    subprocess.check_call([sys.executable, "-m", "uv", "pip", "install", "-q", "--target", site, "ddtrace==4.16.1"])
    return site


async def run_app(settings: dict[str, str], *launcher: Path, broker: bool) -> dict[str, str]:
    """Run the application, and return the trace ID of each job."""
    environment = os.environ | settings
    if not broker:
        del environment["ACTORJOBS_BROKER_URL"]
    command = [*launcher, sys.executable, "-P", APP]
    return json.loads(await asyncio.to_thread(subprocess.check_output, command, env=environment))


@pytest.mark.parametrize("broker", [False, True])
async def test_sentry(sink: Sink, settings: dict[str, str], broker: bool) -> None:
    traces = await run_app(settings | {"SENTRY_DSN": f"http://key@{sink.address}/1"}, broker=broker)
    assert {span["name"] for span in sink.spans} == STATEMENTS
    for job in JOBS:
        assert [span["trace_id"] for span in sink.spans if span["name"] == f"SELECT '{job}'"] == [traces[job]] * 2
    assert {event["message"]: event.get("tags") for event in sink.events} == {
        job: {"job": job, "queue": "default", "tenant": job} for job in JOBS
    }


@pytest.mark.parametrize(("broker", "bridge"), [(False, False), (True, True)])
async def test_ddtrace(sink: Sink, settings: dict[str, str], ddtrace_site: Path, broker: bool, bridge: bool) -> None:
    settings |= {
        "PYTHONPATH": str(ddtrace_site),
        "DD_TRACE_AGENT_URL": f"http://{sink.address}",
        "DD_TRACE_API_VERSION": "v0.4",
        "DD_TRACE_OTEL_ENABLED": str(bridge),
        "DD_INSTRUMENTATION_TELEMETRY_ENABLED": "false",
        "DD_REMOTE_CONFIGURATION_ENABLED": "false",
        # If gevent is installed, ddtrace 4.16 unloads asyncio, and `except CancelledError` then misses a cancellation.
        "DD_UNLOAD_MODULES_FROM_SITECUSTOMIZE": "false",
    }
    traces = await run_app(settings, ddtrace_site / "bin" / "ddtrace-run", broker=broker)
    expected = set(STATEMENTS)
    if bridge:
        expected |= {"isolated", "step work", *(f"{verb} {job}" for job in JOBS for verb in ("send", "process"))}
        for job in JOBS:
            trace_ids = [span["trace_id"] for span in sink.spans if span["resource"] == f"SELECT '{job}'"]
            assert trace_ids == [int(traces[job][16:], 16)] * 2
    assert {span["resource"] for span in sink.spans} == expected
