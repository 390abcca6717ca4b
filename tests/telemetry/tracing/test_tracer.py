"""Tests for the tracer and trace propagation, without a runtime."""

from __future__ import annotations

from contextvars import Context
from typing import Any
from unittest.mock import Mock

import pytest
from opentelemetry import baggage, trace
from opentelemetry.trace import SpanKind, StatusCode

from actorjobs._jobs.dispatch.routing import inherited_fields
from actorjobs._model.claims import Claim, PreviousAttempt
from actorjobs._model.run import PLACEHOLDER_SPAN_ID, Accepted, Envelope, Outcome
from actorjobs.telemetry import _conventions as names
from actorjobs.telemetry._tracing import propagation
from actorjobs.telemetry._tracing.propagation import MAX_CONTINUATIONS, AttemptContext, format_traceparent
from actorjobs.telemetry._tracing.relations import MAX_DEPTH
from actorjobs.telemetry._tracing.tracer import BULK_THRESHOLD, Tracer, open_carrier, open_tracing
from tests.model.support import NOON
from tests.store.conformance.support import row_to_claim
from tests.telemetry.conftest import Traces

SENDER = f"00-{'a' * 32}-{'1' * 16}-01"
EARLIER = f"00-{'b' * 32}-{'2' * 16}-01"
DESTINATION = names.Destination(system="actorjobs", name=str)


@pytest.fixture
def tracer(traces: Traces) -> Tracer:
    return open_tracing(traces.provider, destination=DESTINATION, get_definition=lambda _job: None)


def make_claim(**changes: Any) -> Claim:
    times = dict.fromkeys(("inserted_at", "available_at", "claimed_at"), NOON)
    return row_to_claim("run", **{"job": "mail", "payload": "{}", "traceparent": SENDER, **times, **changes})


def make_envelope(**changes: Any) -> Envelope:
    return Envelope(**{"job": "mail", "queue": "default", **changes})


def dispatch(tracer: Tracer, *envelopes: Envelope) -> list[Envelope]:
    with tracer.trace_dispatch(envelopes, is_batch=True) as traced:
        return list(traced)


def list_links(holder: Any) -> list[tuple[str, str]]:
    return [(link.attributes[names.LINK_TYPE], format_traceparent(link.context)) for link in holder.links]


@pytest.mark.parametrize(
    ("changes", "parent", "depth", "links"),
    [
        ({}, SENDER, 0, [("creation", SENDER)]),
        ({"tracestate": "actorjobs=parent;depth:3"}, SENDER, 3, [("creation", SENDER)]),
        ({"tracestate": "actorjobs=parent;depth:-3"}, SENDER, 0, [("creation", SENDER)]),
        (
            {"tracestate": f"actorjobs=link;depth:3;other:{EARLIER}"},
            None,
            0,
            [("creation", SENDER), ("other", EARLIER)],
        ),
        ({"tracestate": "actorjobs=none"}, None, 0, []),
        ({"root_traceparent": EARLIER}, EARLIER, 0, [("creation", SENDER)]),
        ({"root_traceparent": EARLIER[:-2] + "10"}, EARLIER[:-2] + "10", 0, [("creation", SENDER)]),
        ({"traceparent": f"{SENDER}-future"}, SENDER, 0, [("creation", SENDER)]),
        *(({"traceparent": text}, None, 0, []) for text in (None, "bad", SENDER.replace("a", "0"))),
        ({"traceparent": SENDER.replace("1" * 16, PLACEHOLDER_SPAN_ID)}, None, 0, []),
    ],
)
def test_attempt_gets_its_parent_and_links_from_the_run(
    changes: dict[str, Any], parent: str | None, depth: int, links: list[tuple[str, str]]
) -> None:
    origin = AttemptContext(make_claim(**changes), None)
    found = trace.get_current_span(origin.parent_context).get_span_context()
    assert (format_traceparent(found) if found.is_remote else None) == parent
    assert (origin.depth, list_links(origin)) == (depth, links)


@pytest.mark.parametrize(
    ("outcome", "excess", "stays"),
    [(Outcome.SUSPENDED, 0, True), (Outcome.SUSPENDED, 1, False), (Outcome.FAILED, 1, True)],
)
def test_only_continuations_beyond_the_limit_leave_the_trace(outcome: Outcome, excess: int, stays: bool) -> None:
    claim = make_claim(attempt=1 + 3 + 2 + MAX_CONTINUATIONS + excess, failures=3, lost_attempts=2)
    origin = AttemptContext(claim, PreviousAttempt(outcome, "b" * 32, "2" * 16))
    assert trace.get_current_span(origin.parent_context).get_span_context().is_valid is stays
    assert list_links(origin) == [("creation", SENDER), ("previous_attempt", EARLIER)]


@pytest.mark.parametrize("extra", [{}, {"tracestate": "vendor=1", "baggage": "a=1", "actorjobs-lineage": "2 my job"}])
def test_context_round_trips_to_a_child_process(extra: dict[str, str]) -> None:
    variables = Context()
    assert variables.run(propagation.inject_context) is None
    variables.run(propagation.attach_context, {"traceparent": SENDER, **extra})
    assert variables.run(propagation.inject_context) == {"traceparent": SENDER, **extra}


def test_request_passes_on_its_trace_but_cannot_choose_the_relation() -> None:
    with propagation.within_trace_of({"traceparent": SENDER, "tracestate": "actorjobs=none,v=1", "baggage": "a=1"}):
        assert inherited_fields() == {"traceparent": SENDER, "tracestate": "v=1", "baggage": "a=1"}
        with propagation.within_trace_of({"traceparent": EARLIER, "baggage": "b=2"}):
            assert propagation.inject_context() == {"traceparent": SENDER, "tracestate": "v=1", "baggage": "a=1"}
    assert (inherited_fields(), propagation.inject_context(), baggage.get_all()) == ({}, None, {})


@pytest.mark.parametrize(("flags", "is_sampled"), [("00", False), ("01", True), ("10", False), ("03", True)])
def test_function_is_called_in_a_span_only_if_it_is_sampled(flags: str, is_sampled: bool) -> None:
    seen = []
    propagation.call_in_sampled_span(SENDER[:-2] + flags, lambda: seen.append(propagation.inject_context()))
    assert seen == [{"traceparent": SENDER[:-2] + flags} if is_sampled else None]


def test_request_without_headers_inherits_no_trace() -> None:
    untraced = SENDER.replace("1" * 16, PLACEHOLDER_SPAN_ID)
    with propagation.within_trace_of({"traceparent": untraced}):
        assert (inherited_fields(), propagation.inject_context()) == ({"traceparent": untraced}, None)
        with propagation.within_trace_of({}):
            assert inherited_fields() == {}


def test_failing_propagator_is_logged(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    with propagation.within_trace_of({"baggage": "a=1"}):
        monkeypatch.setattr(propagation, "propagator", Mock(side_effect=OSError))
        with propagation.within_trace_of({"traceparent": SENDER}):
            assert (propagation.current_baggage(), inherited_fields()) == (None, {"baggage": "a=1"})
    assert caplog.messages == ["Failed to extract a trace context", "Failed to inject baggage"]


@pytest.mark.parametrize(
    ("lineage", "changes", "state"),
    [
        ("", {}, "v=1"),
        ("", {"delay": 0}, "v=1"),
        *(("", changes, "actorjobs=link,v=1") for changes in ({"delay": 1}, {"run_at": NOON}, {"replay_of": "run"})),
        ("", {"delay": 1, "tracestate": "actorjobs=parent"}, "v=1"),
        ("2 other", {}, "actorjobs=parent;depth:3,v=1"),
        ("0 mail", {}, "actorjobs=link,v=1"),
        (f"{MAX_DEPTH - 1} other", {}, f"actorjobs=parent;depth:{MAX_DEPTH},v=1"),
        (f"{MAX_DEPTH} other", {}, "actorjobs=link,v=1"),
    ],
)
def test_dispatch_stores_the_callers_context_without_an_sdk(lineage: str, changes: dict[str, Any], state: str) -> None:
    variables = Context()
    headers = {"traceparent": SENDER, "tracestate": "v=1", "baggage": "a=1", "actorjobs-lineage": lineage}
    variables.run(propagation.attach_context, headers)
    [stored] = variables.run(dispatch, open_carrier(), make_envelope(**changes))
    assert (stored.traceparent, stored.tracestate, stored.baggage) == (SENDER, state, "a=1")


@pytest.mark.parametrize("count", [2, BULK_THRESHOLD - 1])
def test_batch_span_links_to_each_run(tracer: Tracer, traces: Traces, count: int) -> None:
    stored = dispatch(tracer, *(make_envelope(queue=f"queue-{n}") for n in range(count)))
    sending = traces.spans[-1]
    assert (sending.name, sending.kind, len(traces.spans)) == ("send mail", SpanKind.CLIENT, count + 1)
    assert sending.attributes[names.MESSAGING_BATCH_MESSAGE_COUNT] == count
    assert not any("queue-" in str(value) for value in sending.attributes.values())
    assert list_links(sending) == [("creation", envelope.traceparent) for envelope in stored]
    assert {envelope.tracestate for envelope in stored} == {None}
    assert propagation.inject_context() is None


@pytest.mark.parametrize(("actor", "is_backdated"), [("actor", False), (None, True)])
def test_only_a_lost_attempt_is_backdated(tracer: Tracer, actor: str | None, is_backdated: bool) -> None:
    variables = Context()
    tracer.attempt(make_claim(baggage="a=1"), actor=actor).enter(variables)
    span = variables.run(trace.get_current_span)
    assert (span.start_time == NOON.timestamp() * 1e9) is is_backdated
    assert (span.kind, list_links(span)) == (SpanKind.CONSUMER, [("creation", SENDER)])
    assert variables.run(baggage.get_all) == {"a": "1"}


@pytest.mark.parametrize(("failed", "status"), [(False, StatusCode.UNSET), (True, StatusCode.ERROR)])
def test_chunk_starts_its_own_trace(tracer: Tracer, traces: Traces, failed: bool, status: StatusCode) -> None:
    member = tracer.attempt(make_claim(), actor="actor")
    with propagation.within_trace_of({"traceparent": EARLIER}):
        call = tracer.chunk(make_claim(), [member])
    variables = Context()
    call.enter(variables)
    assert variables.run(propagation.inject_context) == {"traceparent": call.traceparent, "actorjobs-lineage": "0 mail"}
    call.end_call(failed=failed)
    [span] = traces.spans
    assert (span.parent, span.status.status_code) == (None, status)
    assert span.attributes[names.MESSAGING_BATCH_MESSAGE_COUNT] == 1
    assert list_links(span) == [("chunk_member", member.traceparent)]


@pytest.mark.parametrize("name", ["charge", "charge a/b c", "order/7/charge:a/b"])
def test_step_span_is_named_after_the_first_word(tracer: Tracer, traces: Traces, name: str) -> None:
    with pytest.raises(KeyError), tracer.step(name):
        raise KeyError
    [span] = traces.spans
    assert (span.name, span.status.status_code) == ("step charge", StatusCode.ERROR)
    assert span.attributes == {names.STEP: name, names.ERROR_TYPE: "KeyError"}
    assert propagation.inject_context() is None


@pytest.mark.parametrize("existing", [False, True])
def test_dispatch_and_tick_name_an_existing_run(tracer: Tracer, traces: Traces, existing: bool) -> None:
    result = Accepted(run_id="earlier", existing=existing)
    tracer.start_tick(make_envelope())[0].end(result)
    with tracer.trace_dispatch([make_envelope()]):
        if existing:
            tracer.mark_existing(result)
    found = [
        (span.attributes[names.RUN_ID] == "earlier", span.attributes.get(names.RUN_EXISTING)) for span in traces.spans
    ]
    assert found == [(existing, existing or None)] * 2


@pytest.mark.parametrize("verb", ["start", "end"])
def test_failing_provider_is_only_logged(caplog: pytest.LogCaptureFixture, verb: str) -> None:
    span = trace.NonRecordingSpan(trace.INVALID_SPAN_CONTEXT)
    span.end = Mock(side_effect=OSError)
    provider = Mock()
    provider.get_tracer().start_span = Mock(return_value=span, side_effect=OSError if verb == "start" else None)
    tracer = open_tracing(provider, destination=DESTINATION, get_definition=lambda _job: None)
    assert len(dispatch(tracer, make_envelope())) == 1
    tracer.start_tick(make_envelope())[0].end(None)
    tracer.attempt(make_claim(), actor="actor").end(Mock())
    tracer.chunk(make_claim(), []).end_call(failed=True)
    with tracer.step("charge"):
        pass
    kinds = ("a dispatch", "a dispatch", "an attempt", "a chunk", "a step")
    assert caplog.messages == [f"Failed to {verb} {kind} span" for kind in kinds]
