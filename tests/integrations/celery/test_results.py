"""`CeleryObserver` records the outcomes that a task cannot report itself."""

from __future__ import annotations

import asyncio
from typing import Any
from uuid import uuid4

from celery import Celery

import actorjobs as aj
from actorjobs.integrations.celery import CeleryObserver
from tests.support.waiting import until


async def test_timeouts_and_cancellations_reach_the_result_backend(valkey_server: str, sqlite_url: str) -> None:
    app = Celery(backend=valkey_server, set_as_current=False)
    app.conf.result_expires = 3600
    app.conf.result_backend_thread_safe = True  # Share one backend, so the test can close it.
    ids = {name: uuid4().hex for name in ("timed out", "waiting", "running")}
    started: set[str] = set()

    @aj.job("shop.tasks.hang", retry=aj.Retry(attempts=1))
    async def hang(ctx: aj.JobContext) -> None:
        started.add(ctx.run_id)
        await asyncio.Event().wait()

    async def dispatch(name: str, **options: Any) -> Any:
        return await hang.options(meta={"celery": {"id": ids[name]}}, **options).dispatch()

    def read_results() -> dict[str, Any]:
        return {name: app.backend.get_task_meta(task_id) for name, task_id in ids.items()}

    async with aj.Runtime(jobs=[hang], store=sqlite_url, observers=[CeleryObserver(app)]):
        timed_out = await dispatch("timed out", timeout=0.01)
        await (await dispatch("waiting", delay=3600)).cancel()
        running = await dispatch("running")
        await until(lambda: running.id in started)
        await running.cancel()
        await until(lambda: all(meta["status"] != "PENDING" for meta in read_results().values()))
        await timed_out.cancel()  # Dismissing a dead letter must not report the task again.
    assert {name: (meta["status"], type(meta["result"]).__name__) for name, meta in read_results().items()} == {
        "timed out": ("FAILURE", "TimeLimitExceeded"),
        "waiting": ("REVOKED", "TaskRevokedError"),
        "running": ("REVOKED", "TaskRevokedError"),
    }
    app.backend.client.connection_pool.disconnect()
