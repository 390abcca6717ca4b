"""The relation between dispatch and attempt spans, which the dispatcher chooses."""

from __future__ import annotations

import asyncio
from typing import Annotated

import pytest
from hypothesis import given
from hypothesis import strategies as st
from opentelemetry import baggage, context, trace
from opentelemetry.propagators.composite import CompositePropagator
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags, TraceState
from pydantic import BaseModel

import actorjobs as aj
from actorjobs._model import tracestate
from actorjobs._model.tracestate import Member
from actorjobs.telemetry._tracing import propagation
from actorjobs.telemetry._tracing.propagation import within_trace_of
from tests.telemetry.conftest import Traces
from tests.telemetry.support.trees import process_spans

SEEN: list[tuple[str | None, dict[str, object]]] = []
TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


class Order(BaseModel):
    number: Annotated[str, aj.Traced()] = "A-1"
    amounts: Annotated[list[int], aj.Traced()] = [1, 2]
    card: str = "4111 1111"


@aj.job("pay")
async def pay(order: Order, ctx: aj.JobContext) -> None:
    SEEN.append((ctx.trace_id, dict(baggage.get_all())))


@aj.job("pay:detached", trace="none")
async def pay_detached(order: Order, ctx: aj.JobContext) -> None:
    await pay(order, ctx)


@aj.job("pay:later", trace="parent")
async def pay_later(order: Order, ctx: aj.JobContext) -> None:
    await pay(order, ctx)


@aj.job("export")
async def export(year: Annotated[int, aj.Traced()], secret: str) -> None: ...


class Card(BaseModel):
    number: str
    kind: str = "card"


@aj.job("charge")
async def charge(payment: Card | Order) -> None: ...


@pytest.fixture(autouse=True)
def _clear_seen() -> None:
    SEEN.clear()


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("job", "is_parent", "links"),
    [
        (pay.options(), True, 1),
        (pay.options(delay=0.001), False, 1),
        (pay.options(trace="link"), False, 1),
        (pay.options(trace="none"), False, 0),
        (pay_detached.options(), False, 0),
        (pay_detached.options(trace="parent"), True, 1),
        (pay_later.options(delay=0.001), True, 1),
    ],
)
async def test_trace_option_selects_parent_link_or_none(
    traces: Traces, sqlite_url: str, job: aj.JobRef[Order, None], is_parent: bool, links: int
) -> None:
    async with traces.runtime(sqlite_url, pay, pay_detached, pay_later):
        run = await job.dispatch(Order())
        await run.result(timeout=60)
        stored = await run.run()
    send = next(span for span in traces.spans if span.name.startswith("send "))
    [process] = process_spans(traces.spans)
    assert (process.parent is not None) == is_parent
    assert len(process.links) == links
    if is_parent:
        assert process.parent is not None
        assert process.parent.span_id == send.context.span_id
    else:
        assert process.context.trace_id != send.context.trace_id
    assert (f"{send.context.trace_id:032x}" in stored.traceparent) == (links == 1)
    assert SEEN[0][0] == f"{process.context.trace_id:032x}"


@pytest.mark.slow
async def test_runtime_default_sets_the_trace_relation(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, pay, pay_later, defaults=aj.JobDefaults(trace="link")):
        for job in (pay, pay_later):
            await (await job.dispatch(Order())).result(timeout=60)
    assert [span.parent is None for span in process_spans(traces.spans)] == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("member", ["", "actorjobs=none,", f"actorjobs=parent;replay_of:{TRACEPARENT},"])
@pytest.mark.parametrize("default", [None, "link"])
async def test_incoming_tracestate_cannot_set_the_relation(
    traces: Traces, sqlite_url: str, member: str, default: tracestate.Relation | None
) -> None:
    async with traces.runtime(sqlite_url, pay, pay_later, defaults=aj.JobDefaults(trace=default)) as runtime:
        with within_trace_of({"traceparent": TRACEPARENT, "tracestate": f"{member}vendor=1"}):
            runs = [await job.dispatch(Order()) for job in (pay, pay_later)]
        for run in runs:
            await run.result(timeout=60)
            assert tracestate.other_members((await runtime.store.runs.envelope(run.id)).tracestate) == "vendor=1"
    by_default, by_job_option = process_spans(traces.spans)
    assert (by_default.parent is None) == (default == "link")
    assert by_job_option.parent is not None
    assert all(len(span.links) == 1 for span in (by_default, by_job_option))
    assert by_job_option.context.trace_id == int(TRACEPARENT[3:35], 16)


async def test_incoming_trace_is_ignored_without_propagators(sqlite_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate `OTEL_PROPAGATORS=none`."""
    monkeypatch.setattr(propagation, "propagator", lambda: CompositePropagator([]))
    async with aj.Runtime(store=sqlite_url, jobs=[pay]).client():
        with within_trace_of({"traceparent": TRACEPARENT, "tracestate": "vendor=1"}):
            run = await pay.dispatch(Order())
        assert (await run.run()).trace_id not in (None, TRACEPARENT[3:35])


async def test_other_tracestate_members_are_kept_without_an_sdk(sqlite_url: str) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[pay]) as runtime:
        with within_trace_of({"traceparent": TRACEPARENT, "tracestate": "actorjobs=parent,vendor=1"}):
            run = await pay.dispatch(Order(), trace="link")
        assert (await runtime.store.runs.envelope(run.id)).tracestate == "actorjobs=link,vendor=1"


async def test_explicit_traceparent_is_kept(traces: Traces, sqlite_url: str) -> None:
    envelope = pay.envelope(Order()).model_copy(update={"traceparent": TRACEPARENT, "tracestate": "vendor=1"})
    async with traces.runtime(sqlite_url, pay) as runtime:
        run = await runtime.dispatch(envelope)
        await run.result(timeout=60)
        assert (await run.run()).traceparent == TRACEPARENT
    send = next(span for span in traces.spans if span.name == "send pay")
    [process] = process_spans(traces.spans)
    assert process.parent is not None
    assert f"{process.parent.span_id:016x}" == "b7ad6b7169203331" == f"{send.links[0].context.span_id:016x}"
    assert process.context.trace_state.to_header() == "vendor=1"


@pytest.mark.slow
async def test_only_other_vendors_tracestate_reaches_the_handler(traces: Traces, sqlite_url: str) -> None:
    states: list[str] = []

    async def around(ctx: aj.JobContext, call_next: aj.types.CallNext) -> object:
        states.append(trace.get_current_span().get_span_context().trace_state.to_header())
        return await call_next()

    caller = SpanContext(1, 2, True, TraceFlags(1), TraceState([("actorjobs", "none"), ("vendor", "x")]))
    async with traces.runtime(sqlite_url, pay, middleware=[around]) as runtime:
        token = context.attach(trace.set_span_in_context(NonRecordingSpan(caller)))
        run = await pay.dispatch(Order(), trace="parent")
        context.detach(token)
        await run.result(timeout=60)
        envelope = await runtime.store.runs.envelope(run.id)
    assert envelope.tracestate == "vendor=x"
    assert states == ["vendor=x"]


async def test_baggage_is_propagated_unless_too_large(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, pay):
        for value, delay in (("gold", None), ("gold", 0.001), ("x" * 9000, None)):
            token = context.attach(baggage.set_baggage("plan", value))
            run = await pay.dispatch(Order(), delay=delay)
            context.detach(token)
            await run.result(timeout=60)
    assert [entries for _trace_id, entries in SEEN] == [{"plan": "gold"}, {"plan": "gold"}, {}]


@pytest.mark.parametrize(("current", "expected"), [(None, "gold"), ("silver", "silver")])
async def test_instrumented_request_keeps_its_span_and_gets_missing_baggage(
    traces: Traces, sqlite_url: str, current: str | None, expected: str
) -> None:
    async with traces.runtime(sqlite_url, pay):
        token = context.attach(context.Context() if current is None else baggage.set_baggage("plan", current))
        with traces.provider.get_tracer("web").start_as_current_span("request") as request:
            with within_trace_of({"traceparent": TRACEPARENT, "baggage": "plan=gold"}):
                assert trace.get_current_span() is request
                run = await pay.dispatch(Order())
            assert baggage.get_baggage("plan") == current
        context.detach(token)
        await run.result(timeout=60)
    [(trace_id, entries)] = SEEN
    assert trace_id == f"{request.get_span_context().trace_id:032x}"
    assert entries == {"plan": expected}


@pytest.mark.slow
async def test_only_traced_payload_fields_become_attributes(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, pay, export):
        await (await pay.dispatch(Order())).result(timeout=60)
        await (await export.dispatch(2026, "hidden")).result(timeout=60)
    attributes = [
        {key: value for key, value in (span.attributes or {}).items() if key.startswith("actorjobs.payload.")}
        for span in traces.spans
    ]
    order = {"actorjobs.payload.number": "A-1", "actorjobs.payload.amounts": "[1,2]"}
    assert attributes == [order, order, {"actorjobs.payload.year": 2026}, {"actorjobs.payload.year": 2026}]
    assert not any("4111 1111" in span.to_json() or "hidden" in span.to_json() for span in traces.spans)


@pytest.mark.slow
async def test_callers_trace_continues_without_an_sdk(sqlite_url: str) -> None:
    caller = SpanContext(0xABC, 0xDEF, True, TraceFlags(1))
    async with aj.Runtime(store=sqlite_url, jobs=[pay]) as runtime:
        token = context.attach(trace.set_span_in_context(NonRecordingSpan(caller)))
        inside = await pay.dispatch(Order())
        context.detach(token)
        outside = await pay.dispatch(Order())
        manual = await runtime.dispatch(aj.Envelope(job="pay", queue="default", payload={}))
        for run in (inside, outside, manual):
            await run.result(timeout=60)
        runs = [await run.run() for run in (inside, outside, manual)]
        attempts = [(await runtime.runs.attempts(run.id))[0] for run in (inside, outside, manual)]
    assert runs[0].traceparent == f"00-{0xABC:032x}-{0xDEF:016x}-01"
    assert len({run.trace_id for run in runs} - {None}) == 3
    assert [attempt.trace_id for attempt in attempts] == [run.trace_id for run in runs] == [seen for seen, _ in SEEN]


@pytest.mark.slow
async def test_unsampled_runs_still_have_trace_ids(traces: Traces, sqlite_url: str) -> None:
    from opentelemetry.sdk.trace.sampling import ALWAYS_OFF

    unsampled = TracerProvider(sampler=ALWAYS_OFF)
    async with traces.runtime(sqlite_url, pay, tracer_provider=unsampled) as runtime:
        run = await pay.dispatch(Order())
        await run.result(timeout=60)
        [attempt] = await runtime.runs.attempts(run.id)
        stored = await run.run()
    assert stored.traceparent is not None
    assert stored.traceparent.endswith(("-00", "-02"))
    assert attempt.trace_id == stored.trace_id
    assert traces.spans == ()


def test_disabled_sdk_turns_tracing_off(monkeypatch: pytest.MonkeyPatch, sqlite_url: str) -> None:
    monkeypatch.setenv("OTEL_SDK_DISABLED", "true")

    async def body() -> None:
        async with aj.Runtime(store=sqlite_url, jobs=[pay], tracer_provider=TracerProvider()) as runtime:
            assert not runtime._session.services.tracer.is_on

    asyncio.run(body())


# The tracestate member

KINDS = st.sampled_from(["replay_of", "parent_run"])
MEMBERS = st.builds(Member, st.sampled_from(["parent", "link", "none"]), st.dictionaries(KINDS, st.just(TRACEPARENT)))
TOKENS = st.from_regex(r"[a-z]{1,8}", fullmatch=True)
OTHERS = st.dictionaries(TOKENS.filter("actorjobs".__ne__), TOKENS, max_size=40).map(
    lambda members: ",".join(f"{key}={value}" for key, value in members.items())
)


@pytest.mark.slow
@given(member=MEMBERS, others=OTHERS)
def test_tracestate_member_round_trips(member: Member, others: str) -> None:
    text = tracestate.with_member(others, member)
    assert tracestate.read_member(text) == member
    assert tracestate.with_member(text, member) == text
    assert len(text) <= 512
    assert text.count(",") < 32
    kept = tracestate.other_members(text)
    assert kept is None or others.startswith(kept)
    assert TraceState.from_header([text]).get("actorjobs") is not None


@pytest.mark.slow
@given(st.text(max_size=60) | st.text(max_size=40).map("actorjobs={}".format))
def test_malformed_tracestate_is_tolerated(text: str) -> None:
    assert tracestate.read_member(text).relation in (None, "parent", "link", "none")


@pytest.mark.slow
async def test_union_field_is_traced_only_if_every_model_marks_it(traces: Traces, sqlite_url: str) -> None:
    async with traces.runtime(sqlite_url, charge):
        for payment in (Card(number="4111 1111"), Order(number="A-1")):
            await (await charge.dispatch(payment)).result(timeout=60)
    attributes = [
        name for span in traces.spans for name in span.attributes or {} if name.startswith("actorjobs.payload.")
    ]
    assert set(attributes) == {"actorjobs.payload.amounts"}
    assert "4111 1111" not in str([dict(span.attributes or {}) for span in traces.spans])
