"""Choose how a run's attempts relate to its dispatch span, and store that in its envelope."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise, repeat
from typing import Any, Final

from opentelemetry import trace
from opentelemetry.trace import Span, SpanContext

from actorjobs._jobs.dispatch.envelopes import Envelopes
from actorjobs._jobs.handler.context import running_context
from actorjobs._model import tracestate
from actorjobs._model.run import Envelope, new_traceparent
from actorjobs._model.tracestate import Member, Relation
from actorjobs.telemetry import _conventions as names
from actorjobs.telemetry._tracing import propagation
from actorjobs.telemetry._tracing.propagation import current_baggage, format_traceparent, parse_traceparent

MAX_DEPTH: Final = 10
"""The maximum depth of child runs in a trace, in case jobs dispatch in a cycle."""


def is_chain(envelopes: Sequence[Envelope]) -> bool:
    """Return whether each run waits for the previous run."""
    return all(link.after and link.after[-1].id == previous.id for previous, link in pairwise(envelopes))


def needs_new_trace(envelope: Envelope) -> bool:
    """Return whether a run without a `trace` option must leave the caller's trace.

    A delay would stretch that trace over days, and recursion may be unbounded.
    """
    if tracestate.read_member(envelope.tracestate).relation is not None:
        return False
    running = propagation.lineage.get()
    if running is not None and (running.job == envelope.job or running.depth >= MAX_DEPTH):
        return True
    return bool(envelope.delay) or envelope.run_at is not None or envelope.replay_of is not None


def read_own_context(envelope: Envelope) -> SpanContext | None:
    """Return the context that the envelope was given, as opposed to an inherited context."""
    if "traceparent" not in envelope.model_fields_set:
        return None
    return parse_traceparent(envelope.traceparent, envelope.tracestate)


def relate(envelope: Envelope, span: Span, default: Relation | None) -> Envelope:
    """Return the envelope with the trace context of its dispatch span.

    The run's `trace` option overrides `default`. Without either, `needs_new_trace` decides.
    """
    member = tracestate.read_member(envelope.tracestate)
    if default is None:
        default = "link" if needs_new_trace(envelope) else "parent"
    relation = member.relation or default
    links = member.links if envelope.parent is None else {**member.links, **_parent_link(envelope.parent)}
    running = propagation.lineage.get()
    if running is not None and relation == "parent":
        links = {**links, propagation.DEPTH: str(running.depth + 1)}
    span_context = span.get_span_context() if read_own_context(envelope) is None else None
    if span_context is not None and not span_context.is_valid:
        # Without an SDK, older OpenTelemetry versions return an invalid span instead of
        # propagating the current one.
        span_context = trace.get_current_span().get_span_context()
    return _with_trace_context(envelope, span_context, relation, links)


def relate_all(envelopes: Sequence[Envelope], span: Span, default: Relation | None) -> Sequence[Envelope]:
    """Apply `relate` to the envelopes of one span, without building lazy envelopes."""
    if not isinstance(envelopes, Envelopes):
        return [relate(envelope, span, default) for envelope in envelopes]
    first = envelopes[0]
    shared = relate(first, span, default)
    if shared.traceparent is None or shared.traceparent == first.traceparent:  # There is no new span.
        return Envelopes(shared, envelopes.entries, envelopes.schema)
    if tracestate.read_member(shared.tracestate).relation == "none":
        return envelopes.with_traces(shared, (new_traceparent() for _ in envelopes.entries))
    return envelopes.with_traces(shared, repeat(shared.traceparent))


def _with_trace_context(
    envelope: Envelope, span_context: SpanContext | None, relation: Relation, links: Mapping[str, str]
) -> Envelope:
    """Return the envelope with the trace context for its attempts.

    If `span_context` is `None`, the envelope keeps the context that it came with.
    """
    changes: dict[str, Any] = {}
    state = envelope.tracestate
    if relation == "none":
        changes["traceparent"] = new_traceparent()
    elif span_context is not None:
        if span_context.is_valid:
            changes["traceparent"] = format_traceparent(span_context)
            state = span_context.trace_state.to_header() if span_context.trace_state else None
        if not envelope.baggage:
            changes["baggage"] = current_baggage()
    is_plain = relation == "parent" and not links
    changes["tracestate"] = (
        tracestate.other_members(state) if is_plain else tracestate.with_member(state, Member(relation, links))
    )
    return envelope.model_copy(update=changes)


def _parent_link(parent: str) -> Mapping[str, str]:
    running = running_context()
    if running is None or running.run_id != parent or running.traceparent is None:
        return {}
    return {names.LINK_PARENT_RUN: running.traceparent}
