"""Dispatch from processes that gevent has monkey-patched."""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys

import httpx
import pytest

import actorjobs as aj
from tests.support import ROOT
from tests.support.waiting import TIMEOUT_SECONDS

pytestmark = pytest.mark.long

CONCURRENCY = 20

SCRIPT = """
from gevent import monkey
monkey.patch_all()

import asyncio, sys, gevent, pytest
import actorjobs as aj
from actorjobs._tasks import run_in_new_loop

@aj.job("gevent:mail")
def mail(order: int) -> None: ...

with pytest.raises(aj.StoreUnavailable), aj.Runtime(store="postgresql://guest@localhost:1/none").client_sync():
    sys.exit("entered without a store")

runtime = aj.Runtime(store=sys.argv[1], jobs=[mail])
for order in range(2):
    never = asyncio.Event()
    with runtime.client_sync():
        with pytest.raises(gevent.Timeout), gevent.Timeout(0.01):
            runtime.run_sync(never.wait)
        with pytest.raises(aj.RunNotFound):
            runtime.run_sync(lambda: runtime.runs.get("01890000-0000-7000-8000-000000000000"))
        mail.dispatch_sync(order)

calls = [gevent.spawn(run_in_new_loop, lambda: asyncio.sleep(0.01, "done")) for _ in range(2)]
print(*(call.get() for call in calls))
"""


async def test_gunicorn_on_sqlite(sqlite_url: str) -> None:
    await check_gunicorn(sqlite_url)


async def test_gunicorn_on_postgres(postgres_url: str) -> None:
    await check_gunicorn(postgres_url)


async def test_gunicorn_on_mariadb(mariadb_url: str) -> None:
    await check_gunicorn(mariadb_url)


async def check_gunicorn(store_url: str) -> None:
    """Check that concurrent requests dispatch with their own tenants, and that the worker exits cleanly."""
    # A host name makes the event loop use its executor.
    url = store_url.replace("127.0.0.1", "localhost")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "gunicorn", "-k", "gevent", "-b", f"fd://{listener.fileno()}", "--timeout=0"),
            "tests.runtime.embedding.gevent_app:app",
            cwd=ROOT,
            env=os.environ | {"STORE_URL": url, "CONCURRENCY": str(CONCURRENCY)},
            pass_fds=[listener.fileno()],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        base_url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    try:
        async with httpx.AsyncClient(base_url=base_url, timeout=TIMEOUT_SECONDS, trust_env=False) as client:
            responses = await asyncio.gather(*(client.get(f"/{order}") for order in range(3 * CONCURRENCY)))
    finally:
        server.terminate()
        output = (await server.communicate())[0].decode()

    assert {response.status_code for response in responses} == {200}, output
    assert "open at exit: False" in output
    assert "Traceback" not in output
    async with aj.Runtime(store=url).client() as runtime:
        for order, response in enumerate(responses):
            run = await runtime.runs.get(response.text)
            assert (run.payload, run.tenant) == ({"order": order}, f"tenant-{order}")


def test_errors_and_timeouts_reach_the_calling_greenlet(sqlite_url: str) -> None:
    command = [sys.executable, "-X", "faulthandler", "-c", SCRIPT, sqlite_url]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
    assert (result.returncode, result.stdout) == (0, "done done\n"), result.stderr
    assert "Traceback" not in result.stderr
