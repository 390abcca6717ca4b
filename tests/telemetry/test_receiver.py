"""End-to-end export to a real OTLP receiver from a web app, RabbitMQ, and a worker."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import textwrap
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest

from tests.brokers.topologies import forget
from tests.cli.conftest import Shell
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_SECONDS
from tests.telemetry.support.receiver import Received, Receiver, program, receiving, wait_for_port

pytestmark = [
    pytest.mark.long,
    # CI must have the receiver, so these tests fail there instead of being skipped.
    pytest.mark.skipif(
        program() is None and os.environ.get("CI") != "true",
        reason="rotel is not installed. It may have no wheel for this platform.",
    ),
]

SHOP = """
    from opentelemetry import trace
    from pydantic import BaseModel
    import actorjobs as aj

    class Mail(BaseModel):
        email: str

    @aj.job("mail:welcome", queue="work", retry=aj.Retry(3, aj.Fixed(0.2)))
    async def welcome(mail: Mail, ctx: aj.JobContext) -> str:
        with trace.get_tracer("shop").start_as_current_span("smtp"):
            if ctx.attempt == 1:
                raise ConnectionError("the provider is down")
        return mail.email

    @aj.job("mail:check", queue="work", isolation="process")
    async def check(mail: Mail) -> None:
        with trace.get_tracer("shop").start_as_current_span("lookup"):
            pass

    runtime = aj.Runtime(jobs=[welcome, check], queues={"work": 3}, grace=20)
"""

WEB = """
    from contextlib import asynccontextmanager
    from opentelemetry import trace
    from opentelemetry.sdk.resources import Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor
    from starlette.applications import Starlette
    from starlette.responses import JSONResponse
    from starlette.routing import Route
    from shop import Mail, check, runtime, welcome
    from exporting import exporter

    @asynccontextmanager
    async def lifespan(app):
        provider = TracerProvider(resource=Resource.create({"service.name": "web"}))
        provider.add_span_processor(BatchSpanProcessor(exporter()))
        trace.set_tracer_provider(provider)
        async with runtime.client():
            yield
        provider.shutdown()

    async def signup(request):
        with trace.get_tracer("web").start_as_current_span("POST /signup", kind=trace.SpanKind.SERVER):
            job = check if request.query_params.get("check") else welcome
            run = await job.dispatch(Mail(**await request.json()))
        return JSONResponse({"id": run.id})

    app = Starlette(lifespan=lifespan, routes=[Route("/signup", signup, methods=["POST"])])
"""

CHAIN = """
    import actorjobs as aj
    from actorjobs.telemetry.setup import configure
    from shop import Mail, check, runtime, welcome

    async def start_chain():
        mail = Mail(email="ada@example.org")
        run = await aj.chain(check.step(mail), welcome.step(mail)).dispatch()
        return {"id": run.id}
"""

# Neither application has instrumentation, so its requests have no span.
FRAMEWORKS = {
    "starlette": """
    from contextlib import asynccontextmanager
    from starlette.applications import Starlette
    from starlette.middleware import Middleware
    from starlette.responses import JSONResponse
    from starlette.routing import Route
    from actorjobs.integrations.starlette import TraceMiddleware, lifespan

    @asynccontextmanager
    async def traced(app):
        async with configure(service_name="web"), lifespan(runtime)(app):
            yield

    async def signup(request):
        return JSONResponse(await start_chain())

    routes = [Route("/signup", signup, methods=["POST"])]
    app = Starlette(lifespan=traced, routes=routes, middleware=[Middleware(TraceMiddleware)])
""",
    "aiohttp": """
    from aiohttp import web
    from actorjobs.integrations.aiohttp import cleanup_ctx, trace_middleware

    async def traced(app):
        async with configure(service_name="web"):
            yield

    async def signup(request):
        return web.json_response(await start_chain())

    def create_app(argv):
        app = web.Application(middlewares=[trace_middleware])
        app.cleanup_ctx.extend([traced, cleanup_ctx(runtime)])
        app.router.add_post("/signup", signup)
        return app
""",
}

SERVERS = {
    "starlette": ["uvicorn", "web:app", "--log-level", "warning"],
    "aiohttp": ["aiohttp.web", "web:create_app", "--hostname", "127.0.0.1"],
}

EXPORTING = {
    "grpc": "from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter as exporter",
    "http/protobuf": "from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter as exporter",
}


@pytest.fixture
def receiver(tmp_path: Path) -> Iterator[Receiver]:
    with receiving(tmp_path) as receiver:
        yield receiver


@pytest.fixture
def shop(tmp_path: Path, postgres_url: str, rabbitmq_server: str) -> Iterator[Shell]:
    for name, text in (("shop", SHOP), ("web", WEB)):
        (tmp_path / f"{name}.py").write_text(textwrap.dedent(text), encoding="utf-8")
    shell = Shell(tmp_path)
    namespace = f"traces-{uuid4().hex[:12]}"
    shell.environment |= {"ACTORJOBS_STORE_URL": postgres_url, "ACTORJOBS_BROKER_URL": rabbitmq_server}
    # Delay the periodic export, so that spans arrive only if they are flushed at shutdown.
    shell.environment |= {"ACTORJOBS_NAMESPACE": namespace, "OTEL_BSP_SCHEDULE_DELAY": "600000"}
    yield shell
    shell.close()
    asyncio.run(forget(rabbitmq_server, namespace))


@pytest.mark.parametrize("protocol", ["grpc", "http/protobuf"])
def test_one_trace_covers_the_request_and_all_attempts(shop: Shell, receiver: Receiver, protocol: str) -> None:
    shop.environment |= receiver.variables(protocol)
    (shop.directory / "exporting.py").write_text(EXPORTING[protocol], encoding="utf-8")
    worker = shop.start("worker")
    run_id = _sign_up(shop, "/signup")
    attempts = _wait_for_attempts(shop, run_id)
    _stop(worker)
    request, send, first, second, *smtp = _sort_spans(receiver.spans)
    assert [span.name for span in (request, send, first, second, *smtp)] == [
        "POST /signup",
        "send mail:welcome",
        "process mail:welcome",
        "process mail:welcome",
        "smtp",
        "smtp",
    ]
    assert len({span.trace_id for span in receiver.spans}) == 1
    assert [span.parent_id for span in (send, first, second)] == [request.span_id, send.span_id, send.span_id]
    assert {span.parent_id for span in smtp} == {first.span_id, second.span_id}
    assert [span.kind for span in (request, send, first)] == ["SERVER", "PRODUCER", "CONSUMER"]
    assert [span.service for span in (request, send, first, second)] == ["web", "web", "shop", "shop"]
    assert [span.status for span in (first, second)] == ["ERROR", "UNSET"]
    assert first.events == ["exception"]
    assert first.links == [send.span_id]
    assert second.links == [send.span_id, first.span_id]
    assert first.attributes["messaging.system"] == "rabbitmq"
    assert first.attributes["actorjobs.run.id"] == run_id
    assert first.attributes["messaging.destination.name"].endswith(".work")
    assert [attempt["span_id"] for attempt in attempts] == [first.span_id, second.span_id]


@pytest.mark.parametrize("protocol", ["grpc", "http/protobuf"])
@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_every_span_of_a_chain_arrives_in_one_trace(
    shop: Shell, receiver: Receiver, framework: str, protocol: str
) -> None:
    shop.environment |= receiver.variables(protocol)
    (shop.directory / "web.py").write_text(textwrap.dedent(CHAIN + FRAMEWORKS[framework]), encoding="utf-8")
    worker = shop.start("worker")
    _wait_for_attempts(shop, _sign_up(shop, "/signup", framework))
    _stop(worker)
    spans = receiver.spans
    names = {span.span_id: span.name for span in spans}
    assert Counter((names.get(span.parent_id), span.name) for span in spans) == {
        (None, "send"): 1,
        ("send", "create mail:check"): 1,
        ("create mail:check", "process mail:check"): 1,
        ("process mail:check", "lookup"): 1,
        ("send", "create mail:welcome"): 1,
        ("create mail:welcome", "process mail:welcome"): 2,
        ("process mail:welcome", "smtp"): 2,
    }
    assert len({span.trace_id for span in spans}) == 1


def test_spans_from_a_child_process_are_exported(shop: Shell, receiver: Receiver) -> None:
    shop.environment |= receiver.variables("grpc")
    (shop.directory / "exporting.py").write_text(EXPORTING["grpc"], encoding="utf-8")
    worker = shop.start("worker")
    _wait_for_attempts(shop, _sign_up(shop, "/signup?check=1"))
    _stop(worker)
    spans = {span.name: span for span in receiver.spans}
    assert spans["lookup"].parent_id == spans["process mail:check"].span_id
    assert spans["lookup"].service == "shop"
    assert spans["process mail:check"].trace_id == spans["POST /signup"].trace_id == spans["lookup"].trace_id


def test_cli_dispatch_exports_its_span_before_exiting(shop: Shell, receiver: Receiver) -> None:
    completed = shop("dispatch", "mail:welcome", '{"email": "ada@example.org"}', **receiver.variables("http/protobuf"))
    assert completed.returncode == 0, completed.stderr
    assert [span.name for span in receiver.spans] == ["send mail:welcome"]


@pytest.mark.parametrize("protocol", ["grpc", "http/protobuf"])
def test_worker_metrics_are_exported(shop: Shell, tmp_path: Path, protocol: str) -> None:
    with receiving(tmp_path, signal_name="metrics") as receiver:
        variables = receiver.variables(protocol, metrics=True) | {"OTEL_TRACES_EXPORTER": "none"}
        assert shop("dispatch", "mail:check", '{"email": "ada@example.org"}', **variables).returncode == 0
        completed = shop("worker", "--burst", **variables)
        assert completed.returncode == 0, completed.stdout + completed.stderr
        assert receiver.metrics >= {
            "messaging.client.sent.messages",
            "messaging.client.operation.duration",
            "messaging.client.consumed.messages",
            "messaging.process.duration",
            "actorjobs.queue.wait.duration",
            "actorjobs.runs",
        }


def test_unavailable_receiver_does_not_block_shutdown(shop: Shell) -> None:
    variables = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{free_port()}", "OTEL_METRICS_EXPORTER": "none"}
    assert shop("dispatch", "mail:check", '{"email": "ada@example.org"}').returncode == 0
    completed = shop("worker", "--burst", **variables)
    assert completed.returncode == 0, completed.stdout + completed.stderr
    assert "Timed out exporting the last spans and metrics" in completed.stderr


def _sign_up(shop: Shell, path: str, framework: str = "starlette") -> str:
    """Start the web server, send one request, stop it, and return the run ID."""
    port = free_port()
    command = [sys.executable, "-m", *SERVERS[framework], "--port", str(port)]
    with subprocess.Popen(command, cwd=shop.directory, env=shop.environment) as web:
        try:
            wait_for_port(port)
            body = json.dumps({"email": "ada@example.org"}).encode()
            request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", body, method="POST")
            with urllib.request.urlopen(request, timeout=TIMEOUT_SECONDS) as response:
                run_id: str = json.load(response)["id"]
            web.send_signal(signal.SIGTERM)
            web.wait(timeout=60)
        finally:
            web.kill()
    return run_id


def _wait_for_attempts(shop: Shell, run_id: str) -> list[dict[str, str]]:
    """Wait for the run to succeed, and return its attempts."""
    deadline = time.monotonic() + 60
    while True:
        details = shop.json("runs", "show", run_id)
        if details["run"]["state"] == "succeeded":
            attempts: list[dict[str, str]] = details["attempts"]
            return attempts
        assert time.monotonic() < deadline, details
        time.sleep(0.2)


def _stop(worker: subprocess.Popen[str]) -> None:
    worker.send_signal(signal.SIGTERM)
    output, _ = worker.communicate(timeout=300)
    assert worker.returncode == 0, output


def _sort_spans(spans: list[Received]) -> list[Received]:
    """Order the spans: request, dispatch, attempts by number, then handler spans."""
    order = ["POST /signup", "send mail:welcome", "process mail:welcome", "smtp"]
    number = "actorjobs.attempt.number"
    return sorted(spans, key=lambda span: (order.index(span.name), span.attributes.get(number, "")))
