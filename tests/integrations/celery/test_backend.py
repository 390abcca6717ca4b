"""Celery's result backend is made once before threads use it."""

from __future__ import annotations

import subprocess
import sys

from tests.patience import PATIENCE_SECONDS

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


def test_no_thread_makes_its_backend_before_the_first_one_is_there(sqlite_url: str) -> None:
    command = [sys.executable, "-c", PROGRAM, sqlite_url]
    assert subprocess.check_output(command, text=True, timeout=PATIENCE_SECONDS) == "begins, is made\n"
