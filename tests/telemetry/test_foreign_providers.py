"""Providers that implement only the API, or that fail, must not affect runs."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any, NoReturn

import pytest
from opentelemetry.sdk import metrics, trace
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from pydantic import BaseModel

import actorjobs as aj
from actorjobs.telemetry.logs import AttemptFilter
from tests.conftest import MakeRuntime


@aj.job("provider:durable", retry=aj.Retry(2, aj.Fixed(0)))
async def durable(ctx: aj.DurableContext) -> int:
    async def fail_once() -> int:
        ctx.log.warning("Trying")
        return 1 // ctx.step_failures

    return await ctx.step("divide", fail_once)


class Number(BaseModel):
    value: int


@aj.job("provider:chunked", chunk=aj.Chunk(2))
async def chunked(numbers: list[Number]) -> list[int]:
    return [number.value for number in numbers]


def fail(*args: object, **kwargs: object) -> NoReturn:
    raise RuntimeError("provider failure")


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("owner", "method"),
    [
        (trace.TracerProvider, "get_tracer"),
        (trace.Tracer, "start_span"),
        *((trace.Span, name) for name in ("get_span_context", "is_recording", "set_attributes", "set_status", "end")),
        (metrics.MeterProvider, "get_meter"),
        (metrics.MeterProvider, "force_flush"),
        (metrics.Meter, "create_observable_gauge"),
        (metrics.Histogram, "record"),
    ],
)
async def test_failing_provider_does_not_affect_runs(
    make_runtime: MakeRuntime,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    owner: type,
    method: str,
) -> None:
    monkeypatch.setattr(owner, method, fail)
    monkeypatch.delitem(sys.modules, "opentelemetry.exporter.prometheus", raising=False)  # It prevents the flush.
    monkeypatch.setattr(caplog.handler, "filters", [AttemptFilter()])
    tracers = trace.TracerProvider(shutdown_on_exit=False)
    meters = metrics.MeterProvider(shutdown_on_exit=False)
    async with make_runtime(durable, chunked, tracer_provider=tracers, meter_provider=meters) as runtime:
        runs = [await durable.options(idempotency_key="once").dispatch() for _ in range(2)]
        runs += await runtime.dispatch_many(chunked.envelopes([Number(value=2), Number(value=3)]))
        assert [await run.result() for run in runs] == [1, 1, 2, 3]
    assert "provider failure" in caplog.text


class MinimalProvider:
    """A provider that is falsy, unhashable, and cannot be referenced weakly."""

    __slots__ = ("get_meter",)
    __hash__: Any = None

    def __bool__(self) -> bool:
        return False


@pytest.mark.slow
async def test_provider_needs_only_get_meter(make_runtime: MakeRuntime) -> None:
    reader = InMemoryMetricReader()
    provider = MinimalProvider()
    provider.get_meter = metrics.MeterProvider([reader], shutdown_on_exit=False).get_meter
    for _ in range(2):
        async with make_runtime(durable, meter_provider=provider):
            await (await durable.dispatch()).result()
    exported = reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
    [runs] = [metric for metric in exported if metric.name == "actorjobs.runs"]
    assert sum(point.value for point in runs.data.data_points) == 2


WITH_LOGFIRE = """
import asyncio, logfire, actorjobs as aj
from opentelemetry.sdk.metrics.export import InMemoryMetricReader

reader = InMemoryMetricReader()
logfire.configure(send_to_logfire=False, metrics=logfire.MetricsOptions(additional_readers=[reader]))

@aj.job("greet")
async def greet() -> None: ...

async def main():
    async with aj.Runtime(jobs=[greet]):
        await (await greet.dispatch()).result()

asyncio.run(main())
print(reader.get_metrics_data())
"""


@pytest.mark.long
def test_logfire_receives_spans_and_metrics(tmp_path: Path) -> None:
    # Logfire pins an older OpenTelemetry SDK, so it cannot be in the lock file.
    install = [sys.executable, "-m", "uv", "pip", "install", "-q", "--target", tmp_path / "site", "logfire==6.2.0"]
    subprocess.run(install, check=True)
    environment = os.environ | {"PYTHONPATH": str(tmp_path / "site")}
    output = subprocess.check_output([sys.executable, "-c", WITH_LOGFIRE], cwd=tmp_path, env=environment, text=True)
    assert "process greet" in output
    assert "actorjobs.runs" in output
