"""Isolated handlers that create spans and return the trace context that they see."""

from __future__ import annotations

import logging

from opentelemetry import baggage, trace
from opentelemetry.trace import NonRecordingSpan, SpanContext, TraceFlags

import actorjobs as aj


@aj.job("inside", isolation="process")
async def inside(ctx: aj.JobContext) -> dict[str, str]:
    current = trace.get_current_span().get_span_context()
    logging.getLogger("app").warning("in the child")
    # Imitate an application span that the SDK would create under the current span.
    app_span = SpanContext(current.trace_id, 0xABCDEF, False, TraceFlags(1))
    with trace.use_span(NonRecordingSpan(app_span)):
        child = await ctx.dispatch(outside)
    return {
        "trace": f"{current.trace_id:032x}",
        "span": f"{current.span_id:016x}",
        "child": child.id,
        **_current_baggage(),
    }


@aj.job("inside:thread", isolation="process")
def inside_thread(ctx: aj.JobContext) -> dict[str, str]:
    current = trace.get_current_span().get_span_context()
    return {"trace": f"{current.trace_id:032x}", "span": f"{current.span_id:016x}", **_current_baggage()}


@aj.job("outside")
async def outside() -> None: ...


def _current_baggage() -> dict[str, str]:
    return {name: str(value) for name, value in baggage.get_all().items()}
