#!/usr/bin/env bash
# ddtrace 4.16.1: the OpenTelemetry bridge applies an attached remote parent only to the first span.
#
# Expected: every span is in the parent's trace until the context is detached.
# Observed: the first span is in that trace, and the second starts a new one.
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
python3 -m venv "$directory/venv"
PATH=$directory/venv/bin:$PATH
pip install --quiet --disable-pip-version-check --no-compile ddtrace==4.16.1
cat > "$directory/check.py" <<'END'
from opentelemetry import context, trace

parent = trace.SpanContext(trace_id=7, span_id=8, is_remote=True, trace_flags=trace.TraceFlags(1))
context.attach(trace.set_span_in_context(trace.NonRecordingSpan(parent)))
in_trace = []
for name in ("first", "second"):
    with trace.get_tracer("check").start_as_current_span(name) as span:
        in_trace.append(span.get_span_context().trace_id == 7)
print(in_trace)
assert in_trace == [True, False], "The behavior has changed."
END
DD_TRACE_OTEL_ENABLED=true ddtrace-run python "$directory/check.py"
