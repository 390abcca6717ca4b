"""`CeleryObserver` tells Celery's result backend of the ends that a task cannot report itself."""

from __future__ import annotations

import asyncio
from typing import Any
from uuid import uuid4

import actorjobs as aj
from actorjobs.integrations.celery import Celery, CeleryObserver
from tests.support.waiting import until


async def test_time_outs_and_cancellations_reach_the_result_backend(valkey_server: str, sqlite_url: str) -> None:
    app = Celery(backend=valkey_server, set_as_current=False)
    app.conf.result_expires = 3600
    app.conf.result_backend_thread_safe = True  # one for all threads, whose connections can be closed
    ids = {name: uuid4().hex for name in ("timed out", "waiting", "running")}
    begun = set[str]()

    @aj.job("shop.tasks.hang", retry=aj.Retry(attempts=1))
    async def hang(ctx: aj.JobContext) -> None:
        begun.add(ctx.run_id)
        await asyncio.Event().wait()

    async def dispatch(name: str, **options: Any) -> Any:
        return await hang.options(meta={"celery": {"id": ids[name]}}, **options).dispatch()

    def told() -> dict[str, Any]:
        return {name: app.backend.get_task_meta(one) for name, one in ids.items()}

    async with aj.Runtime(jobs=[hang], store=sqlite_url, observers=[CeleryObserver(app)]):
        await dispatch("timed out", timeout=0.01)
        await (await dispatch("waiting", delay=3600)).cancel()
        running = await dispatch("running")
        await until(lambda: running.id in begun)
        await running.cancel()
        await until(lambda: all(one["status"] != "PENDING" for one in told().values()))
    assert {name: (one["status"], type(one["result"]).__name__) for name, one in told().items()} == {
        "timed out": ("FAILURE", "TimeLimitExceeded"),
        "waiting": ("REVOKED", "TaskRevokedError"),
        "running": ("REVOKED", "TaskRevokedError"),
    }
    app.backend.client.connection_pool.disconnect()
