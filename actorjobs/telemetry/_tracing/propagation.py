"""Passes trace contexts on: from a request to its dispatches, from a dispatch to its attempts, and from a worker to its
child processes."""

from __future__ import annotations

import logging
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Final, NamedTuple

from opentelemetry import baggage, context, trace
from opentelemetry.baggage.propagation import W3CBaggagePropagator
from opentelemetry.context import Context
from opentelemetry.propagators.composite import CompositePropagator
from opentelemetry.propagators.textmap import TextMapPropagator
from opentelemetry.trace import Link, NonRecordingSpan, SpanContext, TraceFlags, TraceState
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from actorjobs._jobs.dispatch.routing import dispatching_in
from actorjobs._model import tracestate
from actorjobs._model.run import Attempt, parse_trace_id
from actorjobs.telemetry import _conventions as names

logger = logging.getLogger("actorjobs.telemetry")

W3C: Final = CompositePropagator([TraceContextTextMapPropagator(), W3CBaggagePropagator()])

LONGEST_BAGGAGE: Final = 8192
"""The most characters of baggage that a run keeps."""

MAX_CONTINUATIONS: Final = 10
"""After this many snoozes, sleeps or interruptions, each attempt starts its own trace."""

DEPTH: Final = "depth"
"""The entry of the `tracestate` member that counts a run's ancestors in its trace."""

_LINEAGE_HEADER: Final = "actorjobs-lineage"


class Lineage(NamedTuple):
    """The job of a running attempt, and the number of its ancestors in its trace."""

    job: str
    depth: int


lineage: ContextVar[Lineage | None] = ContextVar("actorjobs_lineage", default=None)


class Creation:
    """The trace context of a run's dispatch: the parent of its attempts, and what they link to."""

    def __init__(
        self, traceparent: str | None, state: str | None, with_baggage: str | None = None, *, continuations: int = 0
    ) -> None:
        member = tracestate.read_member(state)
        self.traceparent = traceparent
        self.around = Context()
        self.links: list[Link] = []
        if with_baggage:
            self.around = propagator().extract({"baggage": with_baggage}, context=self.around)
        dispatch = remote(traceparent, state)
        self.depth = 0
        if dispatch is not None and member.relation in (None, "parent") and continuations <= MAX_CONTINUATIONS:
            depth = member.links.get(DEPTH, "")
            self.depth = int(depth) if depth.isdecimal() else 0
            self.around = trace.set_span_in_context(NonRecordingSpan(dispatch), self.around)
        if dispatch is not None and member.relation != "none":
            self.links.append(link(dispatch, names.LINK_CREATION))
        self.links += build_links(member)


def inject_context() -> Mapping[str, str] | None:
    """The current context as W3C headers. None without one."""
    here = trace.get_current_span().get_span_context()
    if not here.is_valid:
        return None
    parts = {"tracestate": tracestate.other_members(here.trace_state.to_header()), "baggage": current_baggage()}
    if (running := lineage.get()) is not None:
        parts[_LINEAGE_HEADER] = f"{running.depth} {running.job}"
    return {"traceparent": format_traceparent(here), **{name: value for name, value in parts.items() if value}}


def attach_context(headers: Mapping[str, str]) -> None:
    """Make a context from another process the current one, for the rest of this `contextvars` context."""
    creation = Creation(headers.get("traceparent"), headers.get("tracestate"), headers.get("baggage"))
    context.attach(creation.around)
    depth, _, job = headers.get(_LINEAGE_HEADER, "").partition(" ")
    lineage.set(Lineage(job, int(depth)) if job else None)


@contextmanager
def within_trace_of(headers: Mapping[str, str]) -> Generator[None]:
    """Runs dispatched in the block belong to the trace in the request's headers.

    Does nothing if a span is current, because then an instrumentation has read the headers. Header names are lower
    case.
    """
    if trace.get_current_span().get_span_context().is_valid:
        yield
        return
    # with OTEL_PROPAGATORS=none, this returns the given context
    around = propagator().extract(headers, context=context.get_current())
    fields: dict[str, str] = {}
    W3C.inject(fields, around)
    if (others := tracestate.other_members(fields.pop("tracestate", None))) is not None:
        fields["tracestate"] = others  # a caller from outside must not choose how runs relate to their dispatch
    token = context.attach(around)
    try:
        with dispatching_in(fields):
            yield
    finally:
        context.detach(token)


def remote(traceparent: str | None, state: str | None = None) -> SpanContext | None:
    """The span that a `traceparent` names. None if it names none."""
    try:
        _version, trace_id, span_id, flags = (traceparent or "").split("-")[:4]
        found = SpanContext(
            trace_id=int(trace_id, 16),
            span_id=int(span_id, 16),
            is_remote=True,
            trace_flags=TraceFlags(int(flags, 16)),
            # our own member describes only this run, so calls of its handler must not pass it on
            trace_state=TraceState.from_header([others]) if (others := tracestate.other_members(state)) else None,
        )
    except ValueError:
        return None
    return found if found.is_valid else None


def format_traceparent(here: SpanContext) -> str:
    """The W3C `traceparent` of a span."""
    return f"00-{here.trace_id:032x}-{here.span_id:016x}-{here.trace_flags:02x}"


def current_baggage() -> str | None:
    """The current baggage as the global propagator writes it. None if there is none or too much."""
    if not baggage.get_all():
        return None
    headers: dict[str, str] = {}
    propagator().inject(headers)  # pyright: ignore[reportArgumentType]  # its default setter is for any mapping
    text = headers.get("baggage")
    return text if text and len(text) <= LONGEST_BAGGAGE else None


def propagator() -> TextMapPropagator:
    """The global propagator, or the one for W3C headers if `OTEL_PROPAGATORS` names a missing one."""
    try:
        from opentelemetry import propagate
    except ValueError as error:
        _warn_once(str(error))
        return W3C
    return propagate.get_global_textmap()


@cache
def _warn_once(why: str) -> None:
    logger.warning("OTEL_PROPAGATORS cannot be followed (%s): W3C's formats are used", why)


def link(to: SpanContext, kind: str) -> Link:
    """A link with one of the types in the conventions."""
    return Link(to, {names.LINK_TYPE: kind})


def build_links(member: tracestate.Member) -> list[Link]:
    """The links of a run besides the one to its dispatch."""
    found = ((kind, remote(to)) for kind, to in member.links.items()) if member.links else ()
    return [link(to, kind) for kind, to in found if to is not None]


def link_to_attempt(attempt: Attempt | None, creation: str | None) -> Sequence[Link]:
    """A link to the span of the attempt before, if it had one. The record does not say whether that span was sampled;
    it assumes the same as for the dispatch."""
    if attempt is None or attempt.span_id is None or attempt.trace_id is None:
        return ()
    flags = creation[-2:] if creation and parse_trace_id(creation) == attempt.trace_id else "01"
    before = remote(f"00-{attempt.trace_id}-{attempt.span_id}-{flags}")
    return () if before is None else (link(before, names.LINK_PREVIOUS_ATTEMPT),)
