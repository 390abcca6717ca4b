"""The web examples, each running as a server process."""

from __future__ import annotations

import asyncio
import secrets
import signal
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack
from pathlib import Path

import httpx
import pytest

import actorjobs as aj
from tests.integrations.serving import TIMEOUT_SECONDS, Served, serving, start_python
from tests.support import ROOT

EXAMPLES = ROOT / "examples"
FRAMEWORKS = ("starlette", "fastapi", "aiohttp")

pytestmark = pytest.mark.long


@pytest.fixture(params=FRAMEWORKS)
def framework(request: pytest.FixtureRequest) -> str:
    name: str = request.param
    return name


@pytest.fixture
async def served(framework: str, tmp_path: Path) -> AsyncGenerator[Served]:
    """Serve the example from a temporary directory, with a worker if it needs one."""
    async with AsyncExitStack() as stack:
        if framework == "fastapi":
            command = ["-m", "actorjobs", "worker", "web_fastapi:runtime"]
            variables = {"PYTHONPATH": f"{EXAMPLES}:{EXAMPLES.parent}"}
            worker = Served(
                await start_python(command, tmp_path, variables), httpx.AsyncClient(timeout=TIMEOUT_SECONDS)
            )
            stack.push_async_callback(worker.stop)
        path = str(EXAMPLES / f"web_{framework}.py")
        yield await stack.enter_async_context(serving([path], tmp_path, {}))


async def order(served: Served, path: str, number: int, *, seconds: float = 0.0, **headers: str) -> httpx.Response:
    """Post an order in both the query and the body, which sync Starlette endpoints cannot read."""
    return await served.http.post(
        path,
        params={"number": number},
        json={"number": number, "seconds": seconds},
        headers={name.replace("_", "-"): value for name, value in headers.items()},
    )


@pytest.mark.parametrize("path", ["/orders", "/orders/in-thread"])
async def test_each_request_dispatches_with_its_tenant_and_trace(served: Served, path: str) -> None:
    async def check_order(number: int) -> None:
        trace = secrets.token_hex(16)
        tenant = f"tenant-{number}"
        traceparent = f"00-{trace}-{secrets.token_hex(8)}-01"
        response = await order(served, path, number, x_tenant=tenant, traceparent=traceparent)
        assert response.status_code == 202, response.text
        run = await served.until(response.json()["run"], "succeeded", tenant=tenant)
        assert run["tenant"] == tenant
        assert run["trace"] == trace
        assert run["result"] == f"order {number} of {tenant} is confirmed"

    await asyncio.gather(*(check_order(number) for number in range(25)))


async def test_request_without_a_valid_trace_starts_a_new_one(served: Served) -> None:
    runs = []
    for headers in ({}, {"traceparent": "00-" + "0" * 32 + "-" + "1" * 16 + "-01"}, {"traceparent": "nonsense"}):
        response = await order(served, "/orders", 1, x_tenant="acme", **headers)
        runs.append(await served.until(response.json()["run"], "succeeded"))
    assert all(len(run["trace"]) == 32 for run in runs)
    assert len({run["trace"] for run in runs}) == 3


async def test_rejects_invalid_tenant(served: Served) -> None:
    assert (await order(served, "/orders", 1, x_tenant="x" * 129)).status_code == 400
    without = await order(served, "/orders", 1)
    assert without.status_code == 202


async def test_invalid_requests_are_rejected_with_a_reason(served: Served) -> None:
    acme = {"x-tenant": "acme"}
    for path in ("/orders", "/orders/in-thread"):
        response = await served.http.post(path, params={"number": "seven"}, json={"number": "seven"}, headers=acme)
        assert response.status_code == 422
        assert "number" in response.text
    response = await served.http.post("/orders", json={"number": 10**30}, headers=acme)
    assert (response.status_code, "64 bits" in response.text) == (422, True)
    response = await served.http.get("/runs/unknown-id", headers=acme)
    assert response.status_code == 404
    assert "unknown-id" in response.text
    other_id = (await order(served, "/orders", 1, x_tenant="globex")).json()["run"]
    hidden = await served.http.get(f"/runs/{other_id}", headers=acme)
    assert (hidden.status_code, hidden.text) == (404, response.text.replace("unknown-id", other_id))


async def test_sigterm_lets_running_jobs_finish(served: Served, framework: str, tmp_path: Path) -> None:
    for number in range(1, 10):  # If a slow machine misses the running state, try a longer run.
        run = (await order(served, "/orders", number, seconds=1.5 * number, x_tenant="acme")).json()["run"]
        if (await served.until(run, "running", "succeeded"))["state"] == "running":
            break
    # After shutting down, uvicorn re-raises the signal, whereas aiohttp exits normally.
    assert await served.stop() in (0, -signal.SIGTERM), served.output
    assert "Traceback" not in served.output
    async with aj.Runtime(store=f"sqlite:///{tmp_path}/actorjobs.db").client() as client:
        finished = await client.runs.wait(run, timeout=TIMEOUT_SECONDS)
        assert (finished.state, finished.attempt) == ("succeeded", 1)
