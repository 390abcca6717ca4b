"""Every recorded attempt has a `process` span with matching IDs and links."""

from __future__ import annotations

import asyncio
import random
import shutil
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from opentelemetry.context import Context
from opentelemetry.sdk.trace import ReadableSpan, Span, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import actorjobs as aj
from tests.telemetry.conftest import Traces
from tests.telemetry.support.trees import process_spans

ACTIONS = st.sampled_from(["return", "raise", "fail", "snooze", "retry", "cancel", "exit", "hang"])


@aj.job("scripted", retry=aj.Retry(4, aj.Fixed(0)))
async def scripted(ctx: aj.JobContext, actions: list[str]) -> None:
    match actions[(ctx.attempt - 1) % len(actions)]:
        case "raise":
            raise ValueError
        case "fail":
            raise aj.Fail("no")
        case "snooze" if ctx.attempt < 6:
            raise aj.Snooze(0)
        case "retry":
            raise aj.RetryLater(0)
        case "cancel":
            raise aj.Cancel("no")
        case "exit":
            raise SystemExit
        case "hang":
            await asyncio.sleep(3600)
        case _:
            return


@pytest.mark.slow
@given(scenarios=st.lists(st.tuples(st.lists(ACTIONS, min_size=1, max_size=4), st.booleans()), min_size=1, max_size=4))
@settings(max_examples=15)
def test_spans_match_recorded_attempts(scenarios: list[tuple[list[str], bool]], sqlite_template: Path) -> None:
    with tempfile.TemporaryDirectory(dir=sqlite_template.parent) as directory:
        shutil.copy(sqlite_template, Path(directory) / "store.db")
        asyncio.run(_check_scenarios(scenarios, f"sqlite:///{directory}/store.db"))


async def _check_scenarios(scenarios: list[tuple[list[str], bool]], url: str) -> None:
    provider = TracerProvider()
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    traces = Traces(provider, exporter)
    async with traces.runtime(url, scripted, random=random.Random(1)) as runtime:
        runs = [
            await scripted.options(delay=0.001 if is_delayed else None, timeout=0.05).dispatch(actions)
            for actions, is_delayed in scenarios
        ]
        for run in runs:
            await runtime.runs.wait(run.id, timeout=60)
        attempts = [attempt for run in runs for attempt in await runtime.runs.attempts(run.id)]
    spans = process_spans(traces.spans)
    seen = sorted(
        (f"{span.context.trace_id:032x}", f"{span.context.span_id:016x}", (span.attributes or {})[OUTCOME])
        for span in spans
    )
    assert seen == sorted((str(attempt.trace_id), str(attempt.span_id), attempt.outcome.value) for attempt in attempts)
    kinds = [[(link.attributes or {})["actorjobs.link.type"] for link in span.links] for span in spans]
    numbers = [(span.attributes or {})["actorjobs.attempt.number"] for span in spans]
    assert kinds == [["creation"] if number == 1 else ["creation", "previous_attempt"] for number in numbers]
    provider.shutdown()


OUTCOME = "actorjobs.attempt.outcome"


async def test_attempt_trace_ids_are_stored_on_postgres(traces: Traces, postgres_url: str) -> None:
    await _check_trace_ids(traces, postgres_url)


async def test_attempt_trace_ids_are_stored_on_mariadb(traces: Traces, mariadb_url: str) -> None:
    await _check_trace_ids(traces, mariadb_url)


async def _check_trace_ids(traces: Traces, url: str) -> None:
    async with traces.runtime(url, scripted) as runtime:
        run = await scripted.options(delay=0.001).dispatch(["raise", "return"])
        await runtime.runs.wait(run.id, timeout=60)
        attempts = await runtime.runs.attempts(run.id)
        stored = await runtime.runs.get(run.id)
    spans = process_spans(traces.spans)
    assert [attempt.trace_id for attempt in attempts] == [f"{span.context.trace_id:032x}" for span in spans]
    assert {attempt.trace_id for attempt in attempts} == {stored.trace_id}
    assert stored.trace_id not in stored.traceparent


class FailingProcessor(SpanProcessor):
    """An application's span processor that raises an exception."""

    def __init__(self, when: str) -> None:
        self._when = when

    def on_start(self, span: Span, parent_context: Context | None = None) -> None:
        if self._when == "start":
            raise RuntimeError("a bug")

    def on_end(self, span: ReadableSpan) -> None:
        if self._when == "end":
            raise RuntimeError("a bug")


@pytest.mark.parametrize("when", ["start", "end"])
async def test_failing_span_processor_does_not_affect_runs(
    traces: Traces, sqlite_url: str, when: str, caplog: pytest.LogCaptureFixture
) -> None:
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(FailingProcessor(when))
    async with traces.runtime(sqlite_url, scripted, tracer_provider=provider) as runtime:
        runs = [await scripted.dispatch(["raise", "return"])]
        runs += await runtime.dispatch_many([scripted.envelope(["return"]), scripted.envelope(["return"])])
        finished = [await runtime.runs.wait(run.id, timeout=60) for run in runs]
        attempts = await runtime.runs.attempts(runs[0].id)
    assert [run.state for run in finished] == [aj.RunState.SUCCEEDED] * 3
    assert all(run.trace_id for run in finished)
    assert len({attempt.span_id for attempt in attempts} - {None}) == 2
    assert "a bug" in caplog.text
