#!/usr/bin/env bash
# opentelemetry-instrumentation-aiohttp-server 0.66b1: a handler continues the request's trace, but sees no baggage.
#
# The guess was that every server instrumentation makes the whole extracted context current, as the ASGI one does. The
# aiohttp one uses that context only as the parent of its span. Given the same headers, the ASGI application reads the
# trace ID and plan=gold, and the aiohttp handler reads the trace ID and no baggage.
set -euo pipefail
directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
python3 -m venv "$directory/venv"
"$directory/venv/bin/pip" install -q --disable-pip-version-check aiohttp==3.14.5 opentelemetry-sdk==1.45.1 \
  opentelemetry-instrumentation-aiohttp-server==0.66b1 opentelemetry-instrumentation-asgi==0.66b1

"$directory/venv/bin/python" - <<'PY'
import asyncio

from aiohttp import test_utils, web
from opentelemetry import baggage, trace
from opentelemetry.instrumentation.aiohttp_server import AioHttpServerInstrumentor
from opentelemetry.instrumentation.asgi import OpenTelemetryMiddleware
from opentelemetry.sdk.trace import TracerProvider

TRACE_ID = "ab" * 16
HEADERS = {"traceparent": f"00-{TRACE_ID}-{'cd' * 8}-01", "baggage": "plan=gold"}
seen = {}


def record(server):
    seen[server] = f"{trace.get_current_span().get_span_context().trace_id:032x}", dict(baggage.get_all())


async def asgi_app(scope, receive, send):
    record("asgi")


async def handler(request):
    record("aiohttp")
    return web.Response()


async def main():
    headers = [(name.encode(), value.encode()) for name, value in HEADERS.items()]
    scope = {"type": "http", "method": "GET", "path": "/", "query_string": b"", "headers": headers}
    await OpenTelemetryMiddleware(asgi_app)(scope, None, None)

    app = web.Application()
    app.router.add_get("/", handler)
    async with test_utils.TestClient(test_utils.TestServer(app)) as client:
        await client.get("/", headers=HEADERS)


trace.set_tracer_provider(TracerProvider())
AioHttpServerInstrumentor().instrument()
asyncio.run(main())
print(seen)
assert seen == {"asgi": (TRACE_ID, {"plan": "gold"}), "aiohttp": (TRACE_ID, {})}
PY
