#!/usr/bin/env bash
# opentelemetry-api 1.38.0 without an SDK: a service that only propagates traces loses them as soon as it starts a span.
#
# Libraries are advised to depend only on the API, which does nothing without an SDK. However, the no-op tracer's spans
# do not inherit their parent's trace. If a request arrives with a `traceparent` and a library starts a span, outgoing
# calls lack the header and the trace breaks. Without the span, it continues. This is fixed in 1.40.0.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"

cat >"$folder/service.py" <<'PY'
from opentelemetry import trace
from opentelemetry.propagate import extract, inject

arrived = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
request = extract(arrived)
tracer = trace.get_tracer("library")


def leaves(context=None):
    headers = {}
    inject(headers, context)
    return headers == arrived


without = leaves(request)
inside = leaves(trace.set_span_in_context(tracer.start_span("work", context=request), request))
print(f"the header goes on: without a span {without}, within a span {inside}")
PY

seen() {
  "$folder/venv/bin/pip" install -q --disable-pip-version-check "opentelemetry-api==$1" 2>/dev/null
  "$folder/venv/bin/python" "$folder/service.py"
}

old=$(seen 1.38.0)
new=$(seen 1.40.0)
printf '1.38.0: %s\n1.40.0: %s\n' "$old" "$new"
[ "$old" = "the header goes on: without a span True, within a span False" ]
[ "$new" = "the header goes on: without a span True, within a span True" ]
