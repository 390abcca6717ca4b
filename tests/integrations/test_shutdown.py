"""Requests that are in flight when the server shuts down."""

from __future__ import annotations

import asyncio
import signal
import socket
from pathlib import Path

import pytest

import actorjobs as aj
from tests.integrations.serving import serving
from tests.support.waiting import until


def is_listening(port: int | None) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.long
@pytest.mark.parametrize("framework", ["starlette", "aiohttp"])
async def test_in_flight_request_can_dispatch_during_shutdown(framework: str, tmp_path: Path) -> None:
    async with serving(["-m", "tests.integrations.slow_app", framework], tmp_path, {}) as served:
        (tmp_path / "hold").touch()
        request = asyncio.create_task(served.http.get("/slow", params={"seconds": "1"}))
        await until((tmp_path / "in-flight").exists)
        assert not request.done()
        stopped = asyncio.create_task(served.stop())
        await until(lambda: not is_listening(served.http.base_url.port))
        (tmp_path / "hold").unlink()
        assert await stopped in (0, -signal.SIGTERM), served.output
        response = await request
    assert response.status_code == 200, served.output
    async with aj.Runtime(store=f"sqlite:///{tmp_path}/actorjobs.db").client() as client:
        assert (await client.runs.get(response.text)).state == "queued"
