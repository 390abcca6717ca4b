"""A worker process releases the run of a stuck thread only when it is about to exit."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

import actorjobs as aj

APP = """
import asyncio, contextlib, os, signal, threading
import actorjobs as aj
from actorjobs._cli.worker import process
from actorjobs._worker import exit_settlements

process.FORCE_STOP_TIMEOUT = 100
exit_settlements.WRITE_TIMEOUT = 100
runs = []

def in_thread(ctx: aj.JobContext) -> None:
    runs.append(ctx.run_id)
    os.kill(os.getpid(), signal.SIGTERM)
    while ctx.cancel_reason is None:
        threading.Event().wait(0.01)
    os.kill(os.getpid(), signal.SIGTERM)
    threading.Event().wait()

async def on_loop(ctx: aj.JobContext) -> None:
    runs.append(ctx.run_id)
    for _ in range(2):
        os.kill(os.getpid(), signal.SIGTERM)
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()

handler = on_loop if os.environ["LIMITED"] == "async" else in_thread
stuck = aj.job("test:stuck", limits=aj.Concurrency(1) if os.environ["LIMITED"] else ())(handler)

@contextlib.asynccontextmanager
async def context():
    yield
    async with aj.Runtime().client() as client:
        print("During cleanup:", (await client.runs.explain(runs[0])).status)

runtime = aj.Runtime(jobs=[stuck], context=context, grace=0)
"""

HUNG_APP = """
import os, threading
import actorjobs as aj
from actorjobs._worker import exit_settlements

exit_settlements.WRITE_TIMEOUT = 100

@aj.job("test:stuck", limits=aj.Concurrency(1) if os.environ["LIMITED"] else ())
def stuck() -> None:
    threading.Event().wait()

runtime = aj.Runtime(jobs=[stuck], grace=0)
"""

HUNG_ACTOR_APP = """
import asyncio, threading
import actorjobs as aj
from actorjobs._engine import supervision

supervision.STOP_TIMEOUT = 0.1

class Mailer(aj.Actor):
    async def on_stop(self) -> None:
        await asyncio.to_thread(threading.Event().wait)

@aj.job("test:stuck")
def stuck() -> None: ...

runtime = aj.Runtime(jobs=[stuck], queues={"default": aj.Queue(1, actor=Mailer)})
"""


@aj.job("test:stuck")
def stuck() -> None:
    pass


@pytest.mark.slow
@pytest.mark.parametrize("limited", ["", "limited", "async"])
async def test_the_run_stays_claimed_during_cleanup(every_url: str, tmp_path: Path, limited: str) -> None:
    (tmp_path / "shop.py").write_text(APP, encoding="utf-8")
    async with aj.Runtime(store=every_url, jobs=[stuck]).client() as runtime:
        run = await stuck.dispatch()
        worker = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "actorjobs", "worker", "shop:runtime"),
            cwd=tmp_path,
            env={**os.environ, "ACTORJOBS_STORE_URL": every_url, "LIMITED": limited},
            stdout=asyncio.subprocess.PIPE,
        )
        output, _ = await worker.communicate()
        assert b"During cleanup: running" in output
        assert [attempt.outcome for attempt in await runtime.runs.attempts(run.id)] == [aj.types.Outcome.INTERRUPTED]
        assert (await runtime.runs.explain(run.id)).status == "no worker"


@pytest.mark.slow
@pytest.mark.parametrize("limited", ["", "limited"])
async def test_burst_worker_exits_despite_a_hung_thread(sqlite_url: str, tmp_path: Path, limited: str) -> None:
    (tmp_path / "shop.py").write_text(HUNG_APP, encoding="utf-8")
    async with aj.Runtime(store=sqlite_url, jobs=[stuck]).client():
        run = await stuck.options(timeout=0.1, retry=aj.Retry(1)).dispatch()
        worker = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "actorjobs", "worker", "shop:runtime", "--burst"),
            cwd=tmp_path,
            env={**os.environ, "ACTORJOBS_STORE_URL": sqlite_url, "LIMITED": limited},
            stderr=asyncio.subprocess.PIPE,
        )
        _, log = await worker.communicate()
        assert (worker.returncode, (await run.run()).state) == (0, aj.RunState.DEAD_LETTERED)
        assert b"dead-lettered. Exiting to stop its handler." in log


@pytest.mark.slow
async def test_worker_exits_although_on_stop_has_left_a_thread(sqlite_url: str, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(HUNG_ACTOR_APP, encoding="utf-8")
    worker = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "actorjobs", "worker", "shop:runtime", "--burst"),
        cwd=tmp_path,
        env={**os.environ, "ACTORJOBS_STORE_URL": sqlite_url},
        stderr=asyncio.subprocess.PIPE,
    )
    _, log = await worker.communicate()
    assert (worker.returncode, b"Mailer.on_stop() failed" in log) == (0, True)
