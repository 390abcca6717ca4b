"""An attempt's span is current on the event loop, in threads, and in child processes."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import sys
import threading
from typing import Any

import pytest
from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import ReadableSpan

import actorjobs as aj
from actorjobs.telemetry.logs import AttemptFilter
from tests.telemetry.conftest import Traces
from tests.telemetry.support import isolated_app
from tests.telemetry.support.trees import process_spans


def _current_ids() -> tuple[str, str]:
    span_context = trace.get_current_span().get_span_context()
    return f"{span_context.trace_id:032x}", f"{span_context.span_id:016x}"


@aj.job("loop")
async def on_the_loop(ctx: aj.JobContext) -> list[tuple[str, str]]:
    return [_current_ids(), await asyncio.create_task(_current_ids_async()), await asyncio.to_thread(_current_ids)]


async def _current_ids_async() -> tuple[str, str]:
    return _current_ids()


@aj.job("thread")
def in_a_thread(ctx: aj.JobContext) -> list[tuple[str, str]]:
    ctx.dispatch_sync(on_the_loop)
    return [_current_ids()]


async def test_attempt_span_is_current_on_the_loop_and_in_a_thread(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, on_the_loop, in_a_thread):
        for run in (await on_the_loop.dispatch(), await in_a_thread.dispatch()):
            seen = set(await run.result(timeout=60))
            process = _process_span(run, traces)
            assert seen == {(f"{process.context.trace_id:032x}", f"{process.context.span_id:016x}")}
    assert "    send loop" in traces.tree


@aj.job("own-thread")
def starts_threads(ctx: aj.JobContext) -> list[tuple[str, str]]:
    seen: list[tuple[str, str]] = []

    def record_ids() -> None:
        seen.append(_current_ids())

    for target, *arguments in ((record_ids,), (contextvars.copy_context().run, record_ids)):
        thread = threading.Thread(target=target, args=arguments)
        thread.start()
        thread.join()
    return seen


async def test_handler_thread_sees_the_span_only_with_a_copied_context(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, starts_threads):
        run = await starts_threads.dispatch()
        plain, copied = (tuple(ids) for ids in await run.result(timeout=60))
    process = _process_span(run, traces)
    inside = (f"{process.context.trace_id:032x}", f"{process.context.span_id:016x}")
    assert copied == inside
    inherits = getattr(sys.flags, "thread_inherit_context", False)  # Added in Python 3.14.
    assert plain == (inside if inherits else ("0" * 32, "0" * 16))


async def test_attempt_does_not_inherit_the_startup_span(traces: Traces, sqlite_url: str) -> None:
    with traces.provider.get_tracer("app").start_as_current_span("startup"):
        async with traces.runtime(sqlite_url, on_the_loop):
            run = await on_the_loop.dispatch()
            [seen, *_rest] = await run.result(timeout=60)
    [process] = process_spans(traces.spans)
    assert seen[1] == f"{process.context.span_id:016x}"


@pytest.mark.long
async def test_attempt_span_is_current_in_a_child_process(
    traces: Traces, sqlite_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.handler.addFilter(AttemptFilter())
    jobs = (isolated_app.inside, isolated_app.inside_thread, isolated_app.outside)
    async with traces.runtime(sqlite_url, *jobs):
        token = context.attach(baggage.set_baggage("plan", "gold"))
        runs = [await isolated_app.inside.dispatch(), await isolated_app.inside_thread.dispatch()]
        context.detach(token)
        for run in runs:
            observed = await run.result(timeout=60)
            process = _process_span(run, traces)
            assert observed["trace"] == f"{process.context.trace_id:032x}"
            assert observed["span"] == f"{process.context.span_id:016x}"
            assert observed["plan"] == "gold"
        child = isolated_app.outside.handle((await runs[0].result())["child"])
        await child.result(timeout=60)
    send = next(span for span in traces.spans if span.name == "send outside")
    assert send.parent is not None
    assert send.parent.span_id == 0xABCDEF  # The span that the handler created in the child process.
    [record] = [record for record in caplog.records if record.name == "app"]
    assert record.levelno == logging.WARNING
    assert getattr(record, "run_id", None) == runs[0].id
    assert getattr(record, "job", None) == "inside"
    assert getattr(record, "trace_id", None) == (await _result(runs[0], sqlite_url))["trace"]


def _process_span(run: aj.RunHandle[Any], traces: Traces) -> ReadableSpan:
    return next(span for span in process_spans(traces.spans) if (span.attributes or {})["actorjobs.run.id"] == run.id)


async def _result(run: aj.RunHandle[dict[str, str]], url: str) -> dict[str, str]:
    async with aj.Runtime(store=url, jobs=[isolated_app.inside]).client() as runtime:
        result: dict[str, str] = (await runtime.runs.get(run.id)).result
        return result
