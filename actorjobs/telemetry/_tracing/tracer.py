"""Spans: `send {job}` for a dispatch, `process {job}` for an attempt.

Without an SDK this costs almost nothing. Errors in an SDK's processors are logged and do not affect runs.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import Context as Variables
from contextvars import Token
from types import TracebackType
from typing import Any, Final

from opentelemetry import context, trace
from opentelemetry.context import Context
from opentelemetry.trace import Span, SpanContext, SpanKind, StatusCode

from actorjobs import _codec as codec
from actorjobs._jobs import Definition, running_context
from actorjobs._model import tracestate
from actorjobs._model.claims import Claim, Settlement
from actorjobs._model.lifecycle import WAITING
from actorjobs._model.run import Accepted, Attempt, Envelope, Outcome, new_traceparent
from actorjobs._model.tracestate import Member, Relation
from actorjobs._support.version import installed_version
from actorjobs.errors import FlowControl
from actorjobs.telemetry import _conventions as names
from actorjobs.telemetry._conventions import Destination
from actorjobs.telemetry._tracing import propagation
from actorjobs.telemetry._tracing.attributes import AttributeBuilder, Attributes, record
from actorjobs.telemetry._tracing.propagation import (
    Creation,
    Lineage,
    build_links,
    current_baggage,
    format_traceparent,
    link,
    link_to_attempt,
    remote,
)

logger = logging.getLogger("actorjobs.telemetry")

BULK: Final = 20
"""From so many runs in one dispatch on, each run gets its own trace."""

MAX_DEPTH: Final = 10
"""The generations of child runs that share a trace, so that a cycle of jobs cannot make it endless."""

FAILURES: Final = frozenset({Outcome.FAILED, Outcome.TIMED_OUT, Outcome.LOST})
"""Outcomes with the status ERROR. The others were intended."""


class Tracer:
    """Creates the spans of an open runtime. `is_on` is False when no SDK records them; then `attempt` need not be
    called."""

    current_span = staticmethod(trace.get_current_span)
    no_span = trace.INVALID_SPAN
    carried = staticmethod(propagation.inject_context)
    attach_context = staticmethod(propagation.attach_context)

    def __init__(self, tracer: trace.Tracer, describing: AttributeBuilder, *, is_on: bool) -> None:
        self.is_on = is_on
        self._tracer = tracer
        self._describing = describing

    def sending(
        self, envelopes: Sequence[Envelope], *, is_batch: bool = False
    ) -> AbstractContextManager[Sequence[Envelope]]:
        """Trace the block as a dispatch. Store the envelopes that it gives: they have the trace of their attempts. A
        batch is one transaction. The caller's trace goes on even without an SDK."""
        if self.is_on or self.current_span() is not self.no_span:
            kind = _Batch if is_batch and len(envelopes) > 1 else _Single
            try:
                return kind(self._tracer, self._describing, envelopes)
            except Exception:
                logger.exception("a dispatch cannot be traced")
        return nullcontext(envelopes)

    def mark_existing(self, answer: Accepted) -> None:
        """Say on the span of the present dispatch that its run existed before."""
        trace.get_current_span().set_attributes({names.RUN_ID: answer.run_id, names.RUN_EXISTING: True})

    def attempt(self, claim: Claim, *, actor: str | None, previous: Attempt | None = None) -> AttemptSpan:
        """Start the span of an attempt. `previous` is the attempt before, if there was one. Without an actor, the
        worker died: then the span begins at the time of the claim."""
        continuations = claim.attempt - 1 - claim.failures - claim.lost_attempts
        creation = Creation(claim.traceparent, claim.tracestate, claim.baggage, continuations=continuations)
        span: Span = trace.INVALID_SPAN
        try:
            span = self._tracer.start_span(
                f"{names.PROCESS} {claim.job}",
                context=creation.around,
                kind=SpanKind.CONSUMER,
                attributes=self._describing.attempt(claim, actor),
                links=[*creation.links, *link_to_attempt(previous, creation.traceparent)],
                start_time=int(claim.claimed_at.timestamp() * 1e9) if actor is None else None,
            )
        except Exception:
            logger.exception("an attempt cannot be traced")
        return AttemptSpan(span, creation.around, creation.traceparent, Lineage(claim.job, creation.depth))

    @contextmanager
    def step(self, name: str) -> Generator[None]:
        """Trace the block as a step of the present attempt. Its span has the name up to the first `:` or `#`, which
        separate what is different in each run."""
        span: Span = trace.INVALID_SPAN
        try:
            kind = re.split("[:#]", name, maxsplit=1)[0]
            span = self._tracer.start_span(f"step {kind}", attributes={names.STEP: name})
        except Exception:
            logger.exception("a step cannot be traced")
        with trace.use_span(span, end_on_exit=True, record_exception=False, set_status_on_exception=False):
            try:
                yield
            except Exception as error:
                if not isinstance(error, FlowControl):  # its message is shown by the attempt, without secrets
                    span.set_status(StatusCode.ERROR)
                    span.set_attribute(names.ERROR_TYPE, type(error).__qualname__)
                raise


def open_tracing(
    provider: Any, *, destination: Destination, get_definition: Callable[[str], Definition | None]
) -> Tracer:
    """The tracer for a runtime. `provider` is by default the global one. A provider that is installed later is used at
    the next opening."""
    provider = trace.get_tracer_provider() if provider is None else provider
    tracer = provider.get_tracer(names.SCOPE, installed_version(), schema_url=names.SCHEMA_URL)
    is_on = not isinstance(tracer, trace.NoOpTracer | trace.ProxyTracer)
    return Tracer(tracer, AttributeBuilder(destination, get_definition), is_on=is_on)


def open_carrier() -> Tracer:
    """A tracer for child processes, which only passes contexts on. Their worker records the spans."""
    nowhere = Destination(system=names.EMBEDDED, name=str)
    return Tracer(trace.NoOpTracer(), AttributeBuilder(nowhere, lambda _job: None), is_on=False)


class AttemptSpan:
    """The span of an attempt. `traceparent` is the W3C header for calls that the attempt makes."""

    def __init__(self, span: Span, around: Context, creation: str | None, lineage: Lineage) -> None:
        self._lineage = lineage
        self._span = span
        self._context = trace.set_span_in_context(span, around)
        here = span.get_span_context()
        self.traceparent = format_traceparent(here) if here.is_valid else new_traceparent(creation)

    def enter(self, variables: Variables) -> None:
        """Make it the current span in these context variables."""
        variables.run(context.attach, self._context)
        variables.run(propagation.lineage.set, self._lineage)

    def end(self, settlement: Settlement) -> None:
        """End the span with the attempt's outcome. A span that never ends is never exported."""
        try:
            self._end(settlement)
        except Exception:
            logger.exception("the end of an attempt cannot be traced")

    def _end(self, settlement: Settlement) -> None:
        span, decision = self._span, settlement.decision
        if span.is_recording():
            attributes: Attributes = {
                names.ATTEMPT_OUTCOME: settlement.outcome.value,
                names.RUN_STATE: decision.state.value,
            }
            if decision.state in WAITING:
                attributes[names.RETRY_DELAY] = decision.delay
            span.set_attributes(attributes)
            if settlement.error is not None:
                record(span, settlement.error, is_failure=settlement.outcome in FAILURES)
        span.end()


class _DispatchSpan:
    """Dispatches in progress. The span is current in this block.

    The block gets the envelopes to store, each with the trace context of its attempts. An error in the block is
    recorded on the span.
    """

    def __init__(self, span: Span, envelopes: Sequence[Envelope]) -> None:
        self._span = span
        self._envelopes = envelopes
        self._token: Token[Context] | None = None

    def __enter__(self) -> Sequence[Envelope]:
        self._token = context.attach(trace.set_span_in_context(self._span))
        return self._envelopes

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._token is not None:
            context.detach(self._token)
        try:
            # a canceled dispatch may have been accepted, so it is no failure
            if isinstance(error, Exception) and self._span.is_recording():
                record(self._span, codec.truncate_error(error), is_failure=True)
            self._span.end()
        except Exception:
            logger.exception("the end of a dispatch cannot be traced")


class _Single(_DispatchSpan):
    """One dispatch. Its span is the parent of the attempts, or linked to them."""

    def __init__(self, tracer: trace.Tracer, describing: AttributeBuilder, envelopes: Sequence[Envelope]) -> None:
        span, envelope = _start(tracer, describing, envelopes[0], names.SEND)
        super().__init__(span, [envelope])


class _Batch(_DispatchSpan):
    """Dispatches in one transaction: a span `create` for each run, and a span `send` that links to them."""

    def __init__(self, tracer: trace.Tracer, describing: AttributeBuilder, envelopes: Sequence[Envelope]) -> None:
        is_bulk = len(envelopes) >= BULK
        created: list[tuple[Span, Envelope]] = []
        try:
            for envelope in envelopes:
                created.append(_start(tracer, describing, envelope, names.CREATE, is_bulk=is_bulk))
        finally:
            for span, _envelope in created:
                span.end()
        kinds = {(envelope.job, envelope.queue) for envelope in envelopes}
        common = [describing.common(job, queue, names.SEND) for job, queue in kinds]
        alike = {key: value for key, value in common[0].items() if all(one.get(key) == value for one in common)}
        job = alike.get(names.JOB_NAME)
        contexts = [span.get_span_context() for span, _envelope in created]
        sending = tracer.start_span(
            names.SEND if job is None else f"{names.SEND} {job}",
            kind=SpanKind.CLIENT,
            attributes={**alike, names.MESSAGING_BATCH_MESSAGE_COUNT: len(envelopes)},
            links=[link(one, names.LINK_CREATION) for one in contexts if one.is_valid],
        )
        super().__init__(sending, [envelope for _span, envelope in created])


def _start(
    tracer: trace.Tracer, describing: AttributeBuilder, envelope: Envelope, operation: str, *, is_bulk: bool = False
) -> tuple[Span, Envelope]:
    """The span of one dispatch, and the envelope with its context."""
    member = tracestate.read_member(envelope.tracestate)
    links = build_links(member)
    has_own_trace = "traceparent" in envelope.model_fields_set
    if has_own_trace and (own := remote(envelope.traceparent, envelope.tracestate)) is not None:
        links.append(link(own, names.LINK_CREATION))
    span = tracer.start_span(
        f"{operation} {envelope.job}",
        kind=SpanKind.PRODUCER,
        attributes=describing.dispatch(envelope, operation),
        links=links,
    )
    running = propagation.lineage.get()
    relation = member.relation or _relation_of(envelope, running, is_bulk=is_bulk)
    others = member.links if envelope.parent is None else {**member.links, **_link_to(envelope.parent)}
    if running is not None and relation == "parent":
        others = {**others, propagation.DEPTH: str(running.depth + 1)}
    here = None if has_own_trace else span.get_span_context()
    if here is not None and not here.is_valid:
        here = trace.get_current_span().get_span_context()  # older releases of OpenTelemetry do so without an SDK
    return span, _traced(envelope, here, relation, others)


def _relation_of(envelope: Envelope, running: Lineage | None, *, is_bulk: bool) -> Relation:
    """A delay would stretch a trace over days, and many runs would make it too big."""
    if running is not None and (running.job == envelope.job or running.depth >= MAX_DEPTH):
        return "link"  # recursion may never end
    is_later = bool(envelope.delay) or envelope.run_at is not None
    return "link" if is_later or is_bulk or envelope.replay_of is not None else "parent"


def _traced(envelope: Envelope, here: SpanContext | None, relation: Relation, links: Mapping[str, str]) -> Envelope:
    """The envelope with the trace context of its attempts: `here`, or the one that it came with."""
    changes: dict[str, Any] = {}
    state = envelope.tracestate
    if relation == "none":
        changes["traceparent"] = new_traceparent()
    elif here is not None:
        if here.is_valid:
            changes["traceparent"] = format_traceparent(here)
            state = here.trace_state.to_header() if here.trace_state else None
        if not envelope.baggage:
            changes["baggage"] = current_baggage()
    is_plain = relation == "parent" and not links
    changes["tracestate"] = (
        tracestate.other_members(state) if is_plain else tracestate.with_member(state, Member(relation, links))
    )
    return envelope.model_copy(update=changes)


def _link_to(parent: str) -> Mapping[str, str]:
    running = running_context()
    if running is None or running.run_id != parent or running.traceparent is None:
        return {}
    return {names.LINK_PARENT_RUN: running.traceparent}
