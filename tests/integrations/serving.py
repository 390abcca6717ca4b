"""Run a web server in a subprocess and send it HTTP requests."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
import time
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx

from tests.support import ROOT
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_SECONDS


class Served:
    """A running server and an HTTP client for it."""

    def __init__(self, process: asyncio.subprocess.Process, http: httpx.AsyncClient) -> None:
        self.process = process
        self.http = http
        self.output = ""

    async def stop(self) -> int:
        """Send SIGTERM, collect the output in `output` and return the exit status."""
        if self.process.returncode is None:
            self.process.send_signal(signal.SIGTERM)
        output, _ = await asyncio.wait_for(self.process.communicate(), TIMEOUT_SECONDS)
        self.output += output.decode()
        assert self.process.returncode is not None
        return self.process.returncode

    async def until(self, run: str, *states: str, tenant: str = "acme") -> dict[str, Any]:
        """Poll a tenant's run until it is in one of `states`, and return the response body."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            body: dict[str, Any] = (
                (await self.http.get(f"/runs/{run}", headers={"x-tenant": tenant})).raise_for_status().json()
            )
            if body["state"] in states:
                return body
            assert time.monotonic() < deadline, body
            await asyncio.sleep(0.05)


@asynccontextmanager
async def serving(command: list[str], directory: Path, variables: Mapping[str, str]) -> AsyncGenerator[Served]:
    """Run `python COMMAND` in `directory`, passing it a free port in $PORT."""
    port: int = free_port()
    process = await start_python(command, directory, {**variables, "PORT": str(port)})
    async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=TIMEOUT_SECONDS) as http:
        served = Served(process, http)
        try:
            await _wait_until_ready(served)
            yield served
        finally:
            if process.returncode is None:
                await served.stop()


async def start_python(command: list[str], directory: Path, variables: Mapping[str, str]) -> asyncio.subprocess.Process:
    """Start `python COMMAND` with merged output and no inherited actorjobs settings."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("ACTORJOBS_")}
    return await asyncio.create_subprocess_exec(
        sys.executable,
        *("-W", "error", *command),
        cwd=directory,
        env=inherited | {"PYTHONPATH": str(ROOT), **variables},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )


async def _wait_until_ready(served: Served) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            await served.http.get("/")
            return
        except httpx.TransportError:
            assert served.process.returncode is None, await served.stop() or served.output
            assert time.monotonic() < deadline
            await asyncio.sleep(0.1)
