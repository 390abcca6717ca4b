"""Traces continue across RabbitMQ without duplicate spans from the driver."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import aio_pika
import pytest
from opentelemetry import baggage, context
from opentelemetry.trace import SpanKind

import actorjobs as aj
from actorjobs._brokers.rabbitmq import Topology
from tests.support.waiting import until
from tests.telemetry.conftest import Traces
from tests.telemetry.support.measured import Measured


@aj.job("twice", queue="work", retry=aj.Retry(2, aj.Fixed(0.1)))
async def twice(ctx: aj.JobContext) -> None:
    if ctx.attempt == 1:
        raise ValueError


TREE = [
    "send twice",
    "  process twice #1 failed/retrying ERROR(ValueError) [creation: send twice]",
    "  process twice #2 succeeded/succeeded [creation: send twice, previous_attempt: process twice #1]",
]


async def test_trace_context_is_stored_with_the_run(
    traces: Traces, sqlite_url: str, rabbitmq_server: str, namespace: str
) -> None:
    options = {"broker": rabbitmq_server, "namespace": namespace}
    async with traces.runtime(sqlite_url, twice, **options).client() as runtime:
        token = context.attach(baggage.set_baggage("plan", "gold"))
        run = await twice.options(trace="link").dispatch()
        context.detach(token)
        envelope = await runtime.store.runs.envelope(run.id)
    [send] = traces.spans
    sent = f"00-{send.context.trace_id:032x}-{send.context.span_id:016x}-{send.context.trace_flags:02x}"
    assert (envelope.traceparent, envelope.tracestate, envelope.baggage) == (sent, "actorjobs=link", "plan=gold")
    attributes = send.attributes or {}
    queue = Topology(namespace).work_queue("work")
    assert attributes["messaging.destination.name"] == queue
    assert attributes["messaging.rabbitmq.destination.routing_key"] == queue
    assert attributes["messaging.system"] == "rabbitmq"
    assert {"server.address", "server.port"} <= attributes.keys()


async def test_metrics_and_spans_report_the_same_destination(
    traces: Traces, sqlite_url: str, rabbitmq_server: str, namespace: str
) -> None:
    measured = Measured()
    options = {"broker": rabbitmq_server, "namespace": namespace, "meter_provider": measured.provider}
    async with traces.runtime(sqlite_url, twice, **options):
        run = await twice.dispatch()
        await run.result(timeout=60)
    destination = (traces.spans[0].attributes or {})["messaging.destination.name"]
    assert destination == Topology(namespace).work_queue("work")
    server = (traces.spans[0].attributes or {})["server.address"], (traces.spans[0].attributes or {})["server.port"]
    for name in ("client.sent.messages", "client.consumed.messages", "client.operation.duration", "process.duration"):
        assert set(measured.values(f"messaging.{name}", "messaging.destination.name")) == {destination}, name
        assert set(measured.values(f"messaging.{name}", "server.address", "server.port")) == {server}, name
    kinds = "messaging.operation.name", "messaging.operation.type"
    assert set(measured.values("messaging.client.operation.duration", *kinds)) == {("send",) * 2, ("settle",) * 2}


async def test_trace_continues_from_a_producer(
    traces: Traces, sqlite_url: str, rabbitmq_server: str, namespace: str
) -> None:
    measured = Measured()
    options = {"broker": rabbitmq_server, "namespace": namespace, "meter_provider": measured.provider}
    async with (
        traces.runtime(sqlite_url, twice, **options) as runtime,
        aj.Producer(rabbitmq_server, namespace=namespace, tracer_provider=traces.provider) as producer,
    ):
        token = context.attach(baggage.set_baggage("plan", "gold"))
        run = await producer.dispatch(twice)
        context.detach(token)
        await until(lambda: len(traces.spans) == 4)
        assert (await runtime.store.runs.envelope(run.id)).baggage == "plan=gold"
        await until(lambda: measured.total("actorjobs.broker.external_jobs"))
        assert measured.values("actorjobs.broker.external_jobs", "actorjobs.message.outcome") == {"recorded": 1}
    assert traces.tree == [
        "send twice",
        "  receive twice",
        "    process twice #1 failed/retrying ERROR(ValueError) [creation: receive twice]",
        "    process twice #2 succeeded/succeeded [creation: receive twice, previous_attempt: process twice #1]",
    ]
    assert len({span.context.trace_id for span in traces.spans}) == 1
    kinds = {(span.attributes or {})["messaging.operation.type"]: span.kind for span in traces.spans}
    assert kinds == {"send": SpanKind.PRODUCER, "receive": SpanKind.CLIENT, "process": SpanKind.CONSUMER}
    destinations = {(span.attributes or {})["messaging.destination.name"] for span in traces.spans}
    assert destinations == {Topology(namespace).work_queue("work")}


async def test_instrumented_aio_pika_methods_are_not_called(
    traces: Traces, sqlite_url: str, rabbitmq_server: str, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[str] = []
    for kind, name in ((aio_pika.Exchange, "publish"), (aio_pika.Queue, "consume"), (aio_pika.Queue, "iterator")):
        monkeypatch.setattr(kind, name, lambda *_arguments, _name=name, **_options: calls.append(_name))
    async with traces.runtime(sqlite_url, twice, broker=rabbitmq_server, namespace=namespace):
        run = await twice.dispatch()
        await run.result(timeout=60)
    assert calls == []
    assert traces.tree == TREE


@pytest.fixture
def instrumentor(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The aio-pika instrumentor, installed in a temporary directory.

    It is installed without dependency resolution, because it pins a different version
    of the SDK.
    """
    packages = ("opentelemetry-instrumentation-aio-pika", "opentelemetry-instrumentation", "wrapt<3", "packaging")
    command = [sys.executable, "-m", "pip", "install", "-q", "--disable-pip-version-check", "--no-deps"]
    completed = subprocess.run([*command, "--target", tmp_path, *packages], capture_output=True, text=True, check=False)
    if completed.returncode:
        assert os.environ.get("CI") != "true", completed.stderr
        pytest.skip("Cannot install the aio-pika instrumentor without a package index.")
    monkeypatch.syspath_prepend(str(tmp_path))
    module = importlib.import_module("opentelemetry.instrumentation.aio_pika")
    return module.AioPikaInstrumentor()


@pytest.mark.long
async def test_aio_pika_instrumentor_adds_no_spans(
    traces: Traces, sqlite_url: str, rabbitmq_server: str, namespace: str, instrumentor: Any
) -> None:
    instrumentor.instrument(tracer_provider=traces.provider)
    try:
        async with traces.runtime(sqlite_url, twice, broker=rabbitmq_server, namespace=namespace):
            run = await twice.dispatch()
            await run.result(timeout=60)
        assert traces.tree == TREE
        connection = await aio_pika.connect(rabbitmq_server)
        async with connection, connection.channel() as channel:
            await channel.default_exchange.publish(aio_pika.Message(b""), routing_key="unknown")
        # The instrumentor is active, because a direct publish creates a span.
        assert len(traces.spans) == len(TREE) + 1
    finally:
        instrumentor.uninstrument()
