"""Celery's result backend is made once before threads use it, and hears how a task has ended."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.waiting import TIMEOUT_SECONDS

# In a process of its own: `call_task` changes Celery for good.
PROGRAM = """
import asyncio, sys, threading
from celery import Celery
from celery.backends.base import DisabledBackend
import actorjobs as aj
from actorjobs.integrations.celery import call_task

log, another_came = [], threading.Event()

class Slow(DisabledBackend):
    def __init__(self, *args, **options):
        log.append("begins")
        another_came.wait(0.5) if len(log) == 1 else another_came.set()
        super().__init__(*args, **options)
        log.append("is made")

app = Celery(backend=Slow)
together = threading.Barrier(2)

@app.task
def task():
    return 1

@aj.job("shop.task")
def job() -> int:
    together.wait()
    return call_task(task)

async def main():
    async with aj.Runtime(jobs=[job], store=sys.argv[1]):
        for run in [await job.dispatch(), await job.dispatch()]:
            assert await run.result() == 1

asyncio.run(main())
print(*log[:2], sep=", ")
"""


@pytest.mark.long
def test_no_thread_makes_its_backend_before_the_first_one_is_there(sqlite_url: str) -> None:
    command = [sys.executable, "-c", PROGRAM, sqlite_url]
    assert subprocess.check_output(command, text=True, timeout=TIMEOUT_SECONDS) == "begins, is made\n"


@pytest.mark.long
def test_the_observer_imports_the_orm_before_a_store_could_stumble_over_it() -> None:
    program = """
import sys
from actorjobs.integrations.celery import Celery, CeleryObserver
app = Celery(backend="db+postgresql://127.0.0.1:1/none")
print("sqlalchemy.orm" in sys.modules, CeleryObserver(app) and "sqlalchemy.orm" in sys.modules)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "False True\n"


def test_a_rejected_task_has_failed(sqlite_url: str) -> None:
    program = """
import asyncio, sys, celery.exceptions, actorjobs as aj
from actorjobs.integrations.celery import Celery, call_task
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
    assert subprocess.check_output([sys.executable, "-c", program, sqlite_url], text=True) == "dead_lettered FAILURE\n"
