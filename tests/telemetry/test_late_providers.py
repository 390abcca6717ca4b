"""Global providers that the application installs in its lifespan or in `context=`."""

from __future__ import annotations

import os
import subprocess
import sys
import textwrap
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.util._once import Once

import actorjobs as aj
from actorjobs.integrations.starlette import lifespan
from actorjobs.telemetry._metrics import catalog
from actorjobs.telemetry.setup import ProviderSetup, configure
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_SECONDS, until
from tests.telemetry.support.trace_backend import serve_traces


@aj.job("late:ping")
async def ping() -> None: ...


class Startup:
    """Startup code that installs global providers for the duration of a test."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self._exporter = InMemorySpanExporter()
        self._reader = InMemoryMetricReader()
        self.meter_provider = MeterProvider([self._reader])

    @asynccontextmanager
    async def run(self, _app: object = None) -> AsyncIterator[None]:
        provider = TracerProvider(shutdown_on_exit=False)
        provider.add_span_processor(SimpleSpanProcessor(self._exporter))
        self._monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
        self._monkeypatch.setattr("opentelemetry.metrics._internal._METER_PROVIDER", self.meter_provider)
        yield

    @property
    def spans(self) -> set[str]:
        return {span.name for span in self._exporter.get_finished_spans()}

    @property
    def metrics(self) -> set[str]:
        data = self._reader.get_metrics_data()
        groups = [] if data is None else data.resource_metrics
        return {metric.name for group in groups for scope in group.scope_metrics for metric in scope.metrics}


@pytest.fixture
def startup(monkeypatch: pytest.MonkeyPatch) -> Iterator[Startup]:
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", None)
    monkeypatch.setattr("opentelemetry.metrics._internal._METER_PROVIDER", None)
    monkeypatch.setattr("actorjobs._runtime.metrics.POLL_INTERVAL", 0.01)
    startup = Startup(monkeypatch)
    yield startup
    startup.meter_provider.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize("place", ["lifespan", "context"])
async def test_embedded_worker_uses_late_providers(tmp_path: Path, startup: Startup, place: str) -> None:
    context = startup.run if place == "context" else None
    runtime = aj.Runtime(store=f"sqlite:///{tmp_path}/jobs.db", jobs=[ping], context=context)
    expected = (catalog.SENT, catalog.ATTEMPT_DURATION, catalog.SLOTS_LIMIT, catalog.QUEUE_DEPTH)
    async with lifespan(runtime, None if context else startup.run, embed=True)(object()):
        await (await ping.dispatch()).result(timeout=TIMEOUT_SECONDS)
        await until(lambda: {metric.name for metric in expected} <= startup.metrics)
    assert startup.spans == {"send late:ping", "process late:ping"}


async def test_running_worker_traces_with_a_late_provider(tmp_path: Path, startup: Startup) -> None:
    async with aj.Runtime(store=f"sqlite:///{tmp_path}/jobs.db", jobs=[ping]), startup.run():
        await (await ping.dispatch()).result(timeout=TIMEOUT_SECONDS)
    assert startup.spans == {"send late:ping", "process late:ping"}


async def test_client_uses_late_providers(tmp_path: Path, startup: Startup) -> None:
    runtime = aj.Runtime(store=f"sqlite:///{tmp_path}/jobs.db", jobs=[ping])
    async with lifespan(runtime, startup.run)(object()):
        await ping.dispatch()
        assert catalog.SENT.name in startup.metrics
        await until(lambda: catalog.OBSERVATIONS_DROPPED.name in startup.metrics)  # The sampler has started.
    assert startup.spans == {"send late:ping"}


SHOP = """
    import os, urllib.request
    from contextlib import asynccontextmanager
    from opentelemetry import metrics, trace
    import actorjobs as aj

    tracer = trace.get_tracer("shop")

    @aj.job("shop:inline")
    async def inline() -> None:
        with tracer.start_as_current_span("inline"):
            with urllib.request.urlopen(f"http://127.0.0.1:{os.environ['PORT']}/metrics") as response:
                print(response.read().decode())

    @aj.job("shop:isolated", isolation="process")
    def isolated() -> None:
        tracer.start_span("isolated").end()

    def install_providers():
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.metrics import MeterProvider
        from opentelemetry.sdk.resources import Resource
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor

        provider = TracerProvider(resource=Resource.create({"service.name": "own"}), shutdown_on_exit=False)
        exporter = OTLPSpanExporter(os.environ["OTEL_EXPORTER_OTLP_ENDPOINT"])
        provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=3_600_000))
        trace.set_tracer_provider(provider)
        if hasattr(MeterProvider, "add_metric_reader"):
            metrics.set_meter_provider(MeterProvider())

    @asynccontextmanager
    async def context():
        from opentelemetry.sdk.trace import TracerProvider

        tracer.start_span("first").end()
        if os.environ["SERVICE"] == "shop":  # Applications check this before they add a processor.
            assert isinstance(trace.get_tracer_provider(), TracerProvider)
        if os.environ["SERVICE"] == "own":
            install_providers()
        if runtime.is_open:  # This is the worker, not its child.
            await inline.dispatch()
            await isolated.dispatch()
        yield
        tracer.start_span("last").end()

    runtime = aj.Runtime(store="sqlite:///jobs.db", jobs=[inline, isolated], context=context)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("service", "arguments"),
    [("own", []), ("shop", []), pytest.param("own", ["--freeze-timeout", "600"], marks=pytest.mark.long)],
)
def test_worker_exports_each_span_once(tmp_path: Path, service: str, arguments: list[str]) -> None:
    """The service is `own` if the context installs providers, and `shop` if the worker does."""
    (tmp_path / "shop.py").write_text(textwrap.dedent(SHOP), encoding="utf-8")
    port = str(free_port())
    command = [sys.executable, "-m", "actorjobs", "worker", "shop:runtime", "--burst", "--metrics-port", port]
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("OTEL_", "ACTORJOBS_"))}
    with serve_traces("http/protobuf") as (url, spans):
        environment |= {"OTEL_EXPORTER_OTLP_ENDPOINT": url, "PORT": port, "SERVICE": service}
        worker = subprocess.run(
            command + arguments, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=300
        )
    assert worker.returncode == 0, worker.stderr
    assert "Overriding" not in worker.stderr
    assert "Failed to export" not in worker.stderr
    assert "actorjobs_retries_total{" in worker.stdout
    names = ["inline", "isolated", "last", "last"]
    names += [f"{operation} shop:{job}" for operation in ("send", "process") for job in ("inline", "isolated")]
    # A child records nothing before the context's provider, unless the worker uses its default.
    early = [("shop", "first")] * (1 if service == "own" else 2)
    assert Counter(spans) == Counter(early + [(service, name) for name in names])


@pytest.fixture
def provider_setup(monkeypatch: pytest.MonkeyPatch) -> Iterator[ProviderSetup]:
    """A worker's setup, in a process that has no providers and no `OTEL_*` variables."""
    for name in [name for name in os.environ if name.startswith("OTEL_")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", None)
    monkeypatch.setattr(trace, "_TRACER_PROVIDER_SET_ONCE", Once())
    monkeypatch.setattr("actorjobs.telemetry.setup._service_name", None)
    setup = ProviderSetup("shop")
    yield setup
    for provider in setup.providers:
        provider.shutdown()


def start_library() -> InMemorySpanExporter:
    """Join the global provider, or install a provider if there is none, as Langfuse 5.4 does."""
    provider: Any = trace.get_tracer_provider()
    if isinstance(provider, trace.ProxyTracerProvider):
        provider = TracerProvider(shutdown_on_exit=False)
        trace.set_tracer_provider(provider)
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return exporter


def test_library_joins_the_workers_provider(monkeypatch: pytest.MonkeyPatch, provider_setup: ProviderSetup) -> None:
    with serve_traces("http/protobuf") as (url, spans):
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", url)
        provider_setup.defer()
        library = start_library()
        provider_setup.set_up_traces()
        trace.get_tracer("shop").start_span("attempt").end()
        for provider in provider_setup.providers:
            provider.force_flush()
    assert spans == [("shop", "attempt")]
    assert [span.name for span in library.get_finished_spans()] == ["attempt"]


@pytest.mark.parametrize("exporter", ["", "misspelled"])
def test_library_installs_its_provider_if_the_worker_has_no_exporter(
    monkeypatch: pytest.MonkeyPatch, provider_setup: ProviderSetup, exporter: str
) -> None:
    monkeypatch.setenv("OTEL_TRACES_EXPORTER", exporter)
    provider_setup.defer()
    tracer = trace.get_tracer("shop")
    library = start_library()
    provider_setup.set_up_traces()
    tracer.start_span("attempt").end()
    assert [span.name for span in library.get_finished_spans()] == ["attempt"]


def test_configure_replaces_the_workers_provider(
    monkeypatch: pytest.MonkeyPatch, provider_setup: ProviderSetup
) -> None:
    with serve_traces("http/protobuf") as (url, spans):
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", url)
        provider_setup.defer()
        telemetry = configure(service_name="own")
        provider_setup.set_up_traces()
        trace.get_tracer("shop").start_span("attempt").end()
        assert telemetry.close(TIMEOUT_SECONDS)
    assert spans == [("own", "attempt")]
    assert provider_setup.providers == []
