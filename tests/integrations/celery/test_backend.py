"""Creating Celery's result backend safely and reporting task outcomes to it."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.waiting import TIMEOUT_SECONDS

# This runs in a subprocess because `call_task` patches Celery permanently.
SCRIPT = """
import asyncio, sys, threading
from celery import Celery
from celery.backends.base import DisabledBackend
import actorjobs as aj
from actorjobs.integrations.celery import call_task

log, second_started = [], threading.Event()

class Slow(DisabledBackend):
    def __init__(self, *args, **options):
        log.append("creating")
        second_started.wait(0.5) if len(log) == 1 else second_started.set()
        super().__init__(*args, **options)
        log.append("created")

app = Celery(backend=Slow)
barrier = threading.Barrier(2)

@app.task
def task():
    return 1

@aj.job("shop.task")
def job() -> int:
    barrier.wait()
    return call_task(task)

async def main():
    async with aj.Runtime(jobs=[job], store=sys.argv[1]):
        for run in [await job.dispatch(), await job.dispatch()]:
            assert await run.result() == 1

asyncio.run(main())
print(*log[:2], sep=", ")
"""


@pytest.mark.long
def test_first_backend_is_created_before_other_threads_create_theirs(sqlite_url: str) -> None:
    command = [sys.executable, "-c", SCRIPT, sqlite_url]
    assert subprocess.check_output(command, text=True, timeout=TIMEOUT_SECONDS) == "creating, created\n"


@pytest.mark.long
def test_observer_imports_the_orm_eagerly() -> None:
    script = """
import sys
from celery import Celery
from actorjobs.integrations.celery import CeleryObserver
app = Celery(backend="db+postgresql://127.0.0.1:1/none")
print("sqlalchemy.orm" in sys.modules, CeleryObserver(app) and "sqlalchemy.orm" in sys.modules)
"""
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "False True\n"


@pytest.mark.slow
def test_rejected_task_is_reported_as_failed(sqlite_url: str) -> None:
    script = """
import asyncio, sys, celery.exceptions, actorjobs as aj
from celery import Celery
from actorjobs.integrations.celery import call_task
app = Celery(backend="cache+memory://")

@app.task
def task():
    raise celery.exceptions.Reject("full", requeue=False)

@aj.job("shop.task")
def job() -> None:
    call_task(task)

async def main():
    async with aj.Runtime(jobs=[job], store=sys.argv[1]) as runtime:
        run = await runtime.runs.wait((await job.dispatch()).id)
        print(run.state, task.AsyncResult(run.id).state)

asyncio.run(main())
"""
    assert subprocess.check_output([sys.executable, "-c", script, sqlite_url], text=True) == "dead_lettered FAILURE\n"
