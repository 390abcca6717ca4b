"""The library's own statements are not traced, and endless work starts new traces."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest
from opentelemetry import context
from sqlalchemy import Engine, event, text

import actorjobs as aj
from actorjobs.telemetry._tracing.propagation import MAX_CONTINUATIONS
from actorjobs.telemetry._tracing.relations import MAX_DEPTH
from tests.support.waiting import until
from tests.telemetry.conftest import Traces


def is_instrumented() -> bool:
    return not context.get_value(context._SUPPRESS_INSTRUMENTATION_KEY)  # pyright: ignore[reportPrivateUsage]


@pytest.fixture
def instrumented() -> Iterator[list[str]]:
    """The statements that an instrumentation of SQLAlchemy would trace."""
    statements: list[str] = []

    def record(_connection: Any, _cursor: Any, statement: str, *_rest: Any) -> None:
        if is_instrumented():
            statements.append(statement)

    event.listen(Engine, "before_cursor_execute", record)
    yield statements
    event.remove(Engine, "before_cursor_execute", record)


async def test_only_the_statements_of_the_application_are_instrumented(
    traces: Traces, every_url: str, instrumented: list[str]
) -> None:
    @aj.job("query")
    async def query() -> bool:
        return is_instrumented()

    async with traces.runtime(every_url, query) as runtime:
        assert await (await query.dispatch()).result(timeout=60)
        assert instrumented == []
        async with runtime.store.engine.begin() as tx:
            await tx.execute(text("SELECT 41"))
            handle = await query.options(tx=tx).dispatch()
            await tx.execute(text("SELECT 42"))
        assert await handle.result(timeout=60)
    assert instrumented == ["SELECT 41", "SELECT 42"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("snoozes", [True, False])
async def test_endless_snoozes_start_linked_traces_but_retries_do_not(
    traces: Traces, sqlite_url: str, snoozes: bool
) -> None:
    attempts = MAX_CONTINUATIONS + 3

    @aj.job("watch", retry=aj.Retry(attempts=attempts, backoff=aj.Fixed(0.001)))
    async def watch(ctx: aj.JobContext) -> None:
        if ctx.attempt < attempts:
            raise aj.Snooze(0.001) if snoozes else ConnectionError()

    async with traces.runtime(sqlite_url, watch):
        await (await watch.dispatch()).result(timeout=60)
    spans = [span for span in traces.spans if span.name == "process watch"]
    assert [span.parent is None for span in spans] == [False] * (attempts - 2) + [snoozes] * 2
    assert all(span.links for span in spans)


@pytest.mark.parametrize(("cycle", "largest"), [(1, 1), (2, MAX_DEPTH + 1)])
async def test_jobs_that_dispatch_each_other_forever_start_new_traces(
    traces: Traces, sqlite_url: str, cycle: int, largest: int
) -> None:
    runs = MAX_DEPTH + 3
    trace_ids: list[str | None] = []

    async def hop(ctx: aj.JobContext) -> None:
        trace_ids.append(ctx.trace_id)
        if len(trace_ids) < runs:
            await jobs[len(trace_ids) % cycle].dispatch()
        await asyncio.sleep(0)

    jobs = [aj.job(f"hop{number}")(hop) for number in range(cycle)]
    async with traces.runtime(sqlite_url, *jobs):
        await jobs[0].dispatch()
        await until(lambda: len(trace_ids) == runs)
    assert max(Counter(trace_ids).values()) == largest
