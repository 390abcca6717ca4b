"""Where nobody records, a dispatch hardly does anything for traces: told by the functions it enters."""

from __future__ import annotations

import sys

from opentelemetry.sdk.trace import TracerProvider

from actorjobs._model.run import Envelope, new_traceparent
from actorjobs.telemetry._conventions import Destination
from actorjobs.telemetry._tracing.tracer import Tracer, open_tracing

MOST_FUNCTIONS = 20


def _entered(tracing: Tracer) -> int:
    """How many Python functions a dispatch enters for its span."""
    envelope = Envelope(job="mail", queue="emails", payload={"to": "ada"}, traceparent=new_traceparent())
    names: list[str] = []
    before = sys.getprofile()
    sys.setprofile(lambda frame, event, _: names.append(frame.f_code.co_name) if event == "call" else None)
    try:
        with tracing.sending((envelope,)):
            pass
    finally:
        sys.setprofile(before)
    return len(names)


def test_a_dispatch_that_nobody_records_enters_few_functions() -> None:
    nowhere = Destination(system="actorjobs", name=str)
    silent = open_tracing(None, destination=nowhere, get_definition=lambda _job: None)
    assert not silent.is_on
    assert _entered(silent) < MOST_FUNCTIONS
    # And the comparison can fail: with an SDK there are many times as many.
    loud = open_tracing(TracerProvider(), destination=nowhere, get_definition=lambda _job: None)
    assert loud.is_on
    assert _entered(loud) > 2 * MOST_FUNCTIONS
