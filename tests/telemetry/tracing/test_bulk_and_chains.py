"""A bulk dispatch has one span, and a chain has one trace."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any

import pytest
from opentelemetry.sdk.trace import ReadableSpan
from opentelemetry.trace import SpanKind

import actorjobs as aj
from actorjobs._jobs.dispatch.envelopes import Envelopes
from actorjobs._model.run import Envelope
from actorjobs.telemetry._tracing.propagation import format_traceparent, within_trace_of
from actorjobs.telemetry._tracing.tracer import BULK_THRESHOLD, open_tracing
from tests.support.waiting import until
from tests.telemetry.conftest import Traces
from tests.telemetry.support.bulk_app import CALLS, fan_out, item, start_chain
from tests.telemetry.tracing.test_tracer import DESTINATION, SENDER


def find_spans(traces: Traces, name: str) -> list[ReadableSpan]:
    return [span for span in traces.spans if span.name == name]


def collect_trace_ids(spans: Sequence[ReadableSpan]) -> set[int]:
    return {span.context.trace_id for span in spans}


async def wait_for_items(traces: Traces, count: int = BULK_THRESHOLD) -> None:
    await until(lambda: len(find_spans(traces, "process item")) == count)


def assert_items_link_to_one_span(traces: Traces) -> None:
    [sending] = find_spans(traces, "send item")
    attempts = find_spans(traces, "process item")
    assert (sending.kind, find_spans(traces, "create item")) == (SpanKind.PRODUCER, [])
    assert {span.links[0].context.span_id for span in attempts} == {sending.context.span_id}
    assert len(collect_trace_ids([sending, *attempts])) == BULK_THRESHOLD + 1


@pytest.mark.slow_variants
@pytest.mark.parametrize("entry", ["compact", "list", "batch", "tx"])
async def test_bulk_runs_link_to_one_span(traces: Traces, every_url: str, entry: str) -> None:
    async with traces.runtime(every_url, item) as runtime:
        with traces.provider.get_tracer("app").start_as_current_span("import"), aj.tenant("acme"):
            envelopes = item.envelopes(CALLS)
            if entry == "batch":
                async with runtime.batch("items") as batch:
                    await batch.dispatch_many(envelopes)
            elif entry == "tx":
                async with runtime.store.engine.begin() as tx:
                    await runtime.dispatch_many(envelopes, tx=tx)
            else:
                await runtime.dispatch_many(list(envelopes) if entry == "list" else envelopes)
        await wait_for_items(traces)
    assert_items_link_to_one_span(traces)
    assert traces.tree[:2] == ["import", "  send item"]
    assert (find_spans(traces, "send item")[0].attributes or {})["actorjobs.tenant.id"] == "acme"


async def test_bulk_run_leads_to_the_traces_of_its_attempt_and_its_dispatch(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, item) as runtime:
        handles = await runtime.dispatch_many(item.envelopes(CALLS))
        await handles[-1].result(timeout=60)
        run = await handles[-1].run()
    [attempt] = [span for span in traces.spans if (span.attributes or {}).get("actorjobs.run.id") == run.id]
    assert run.trace_id == f"{attempt.context.trace_id:032x}"
    assert run.traceparent == format_traceparent(find_spans(traces, "send item")[0].context)


@pytest.mark.slow
async def test_bulk_runs_of_an_isolated_handler_link_to_one_span(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, item, fan_out):
        await (await fan_out.dispatch()).result(timeout=60)
        await wait_for_items(traces)
    assert_items_link_to_one_span(traces)


@pytest.mark.parametrize(
    ("relation", "state", "count"), [(None, "link", 1), ("parent", None, 1), ("none", "none", BULK_THRESHOLD)]
)
def test_traced_envelopes_stay_compact(traces: Traces, relation: Any, state: str | None, count: int) -> None:
    tracer = open_tracing(traces.provider, destination=DESTINATION, get_definition=lambda _job: None)
    job = item if relation is None else item.options(trace=relation)
    with tracer.trace_dispatch(job.envelopes(CALLS), is_batch=True) as traced:
        assert isinstance(traced, Envelopes)
        assert len({envelope.traceparent for envelope in traced}) == count
        assert {envelope.tracestate for envelope in traced} == {state and f"actorjobs={state}"}


def test_span_of_several_tenants_names_none(traces: Traces) -> None:
    tracer = open_tracing(traces.provider, destination=DESTINATION, get_definition=lambda _job: None)
    envelopes = [
        Envelope(job="item", queue="default", tenant=f"tenant-{number % 2}") for number in range(BULK_THRESHOLD)
    ]
    with tracer.trace_dispatch(envelopes, is_batch=True):
        pass
    assert "tenant" not in traces.spans[0].to_json()


@pytest.mark.slow_variants
@pytest.mark.parametrize("length", [3, BULK_THRESHOLD])
@pytest.mark.parametrize("has_span", [False, True])
async def test_chain_is_one_trace(traces: Traces, sqlite_url: str, length: int, has_span: bool) -> None:
    request = traces.provider.get_tracer("app").start_as_current_span("request") if has_span else nullcontext()
    async with traces.runtime(sqlite_url, item):
        with request:
            await aj.chain(*map(item.step, range(length))).dispatch()
        await wait_for_items(traces, length)
    assert len(collect_trace_ids(traces.spans)) == 1
    assert [line for line in traces.tree if not line.startswith(" ")] == ["request" if has_span else "send item"]


@pytest.mark.parametrize(
    ("options", "roots"),
    [({}, ["request", "send item [creation: request]"]), ({"trace": "parent"}, ["request"])],
)
async def test_delayed_chain_leaves_the_requests_trace_as_a_whole(
    traces: Traces, sqlite_url: str, options: Any, roots: list[str]
) -> None:
    async with traces.runtime(sqlite_url, item):
        with traces.provider.get_tracer("app").start_as_current_span("request"):
            await aj.chain(item.options(delay=0.001, **options).step(1), item.step(2)).dispatch()
        await wait_for_items(traces, 2)
    assert [line for line in traces.tree if not line.startswith(" ")] == roots
    assert len(collect_trace_ids([span for span in traces.spans if span.name != "request"])) == 1


async def test_link_can_choose_its_own_trace(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, item):
        await aj.chain(item.step(1), item.options(trace="link").step(2)).dispatch()
        await wait_for_items(traces, 2)
    assert [span.parent is None for span in find_spans(traces, "process item")] == [False, True]


async def test_each_round_of_a_recursive_chain_is_a_trace(traces: Traces, sqlite_url: str) -> None:
    @aj.job("poll")
    async def poll(rounds: int) -> None:
        if rounds:
            await aj.chain(item.step(1), poll.step(rounds - 1)).dispatch()

    async with traces.runtime(sqlite_url, item, poll):
        await poll.dispatch(2)
        await until(lambda: len(find_spans(traces, "process poll")) == 3)
    polls = collect_trace_ids(find_spans(traces, "process poll"))
    assert len(polls) == 3
    assert len(polls & collect_trace_ids(find_spans(traces, "process item"))) == 2


@pytest.mark.slow
async def test_chain_stays_in_the_trace_of_an_isolated_handler(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, item, start_chain):
        await (await start_chain.dispatch()).result(timeout=60)
        await wait_for_items(traces)
    assert len(collect_trace_ids(traces.spans)) == 1


async def test_chain_has_one_trace_id_without_an_sdk(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[item]).client() as runtime:
        await aj.chain(item.step(1), item.step(2)).dispatch()
        first, second = await runtime.runs.list()
    assert first.trace_id == second.trace_id


async def test_delayed_chain_from_a_process_without_an_sdk_stays_in_the_callers_trace(
    traces: Traces, sqlite_url: str
) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[item]).client():
        with within_trace_of({"traceparent": SENDER}):
            await aj.chain(item.options(delay=0.001).step(1), item.step(2)).dispatch()
    async with traces.runtime(sqlite_url, item):
        await wait_for_items(traces, 2)
    assert collect_trace_ids(traces.spans) == {int(SENDER.split("-")[1], 16)}
