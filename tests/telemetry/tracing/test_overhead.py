"""The tracing overhead of a dispatch without an SDK, measured in function calls."""

from __future__ import annotations

import sys

from opentelemetry.sdk.trace import TracerProvider

from actorjobs._model.run import Envelope, new_traceparent
from actorjobs.telemetry._conventions import Destination
from actorjobs.telemetry._tracing.tracer import Tracer, open_tracing

MAX_CALLS = 20


def _count_calls(tracer: Tracer) -> int:
    """Count the Python function calls that tracing one dispatch makes."""
    envelope = Envelope(job="mail", queue="emails", payload={"to": "ada"}, traceparent=new_traceparent())
    names: list[str] = []
    before = sys.getprofile()
    sys.setprofile(lambda frame, event, _: names.append(frame.f_code.co_name) if event == "call" else None)
    try:
        with tracer.trace_dispatch((envelope,)):
            pass
    finally:
        sys.setprofile(before)
    return len(names)


def test_untraced_dispatch_makes_few_function_calls() -> None:
    destination = Destination(system="actorjobs", name=str)
    disabled = open_tracing(None, destination=destination, get_definition=lambda _job: None)
    assert not disabled.is_on
    assert _count_calls(disabled) < MAX_CALLS
    # As a control, check that an SDK makes many more calls.
    enabled = open_tracing(TracerProvider(), destination=destination, get_definition=lambda _job: None)
    assert enabled.is_on
    assert _count_calls(enabled) > 2 * MAX_CALLS
