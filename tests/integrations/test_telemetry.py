"""The spans that the web examples export to a real OTLP receiver."""

from __future__ import annotations

import secrets
import signal
from pathlib import Path

import pytest

from tests.integrations.serving import serving
from tests.support import ROOT
from tests.telemetry.support.receiver import program, receiving

EXAMPLES = ROOT / "examples"

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(program() is None, reason="the receiver has no wheel for this platform: pip install rotel"),
]


@pytest.mark.parametrize("framework", ["starlette", "fastapi", "aiohttp"])
async def test_web_process_exports_its_spans_after_draining(framework: str, tmp_path: Path) -> None:
    trace = secrets.token_hex(16)
    parent = secrets.token_hex(8)
    headers = {"x-tenant": "acme", "traceparent": f"00-{trace}-{parent}-01"}
    web = tmp_path / "web"
    web.mkdir()
    with receiving(tmp_path) as receiver:
        # Delay the export until the process exits.
        variables = {**receiver.variables("http/protobuf"), "OTEL_BSP_SCHEDULE_DELAY": "600000"}
        async with serving([str(EXAMPLES / f"web_{framework}.py")], web, variables) as served:
            order = {"number": 7, "seconds": 1.0}
            response = await served.http.post("/orders", json=order, headers=headers)
            if framework != "fastapi":  # The FastAPI example has no embedded worker.
                await served.until(response.json()["run"], "running")
            assert await served.stop() in (0, -signal.SIGTERM), served.output
        assert "Traceback" not in served.output
        spans = receiver.spans
    [send] = [span for span in spans if span.name == "send orders:confirm"]
    assert (send.service, send.trace_id) == ("orders-web", trace)
    # The framework may add spans between the caller's span and the send span.
    parents = {span.span_id: span.parent_id for span in spans}
    ancestor = send.parent_id
    while ancestor in parents:
        ancestor = parents[ancestor]
    assert ancestor == parent
    # Runs that finished during the drain are exported too.
    performed = [span.parent_id for span in spans if span.name == "process orders:confirm"]
    assert performed == ([] if framework == "fastapi" else [send.span_id])
