"""A migrated task that requests several retries in one call."""

from __future__ import annotations

from typing import Any

import pytest
from celery import Celery
from kombu import pools

import actorjobs as aj
from actorjobs.integrations.celery import CeleryBridge, call_task
from tests.integrations.celery.conftest import Shop
from tests.support.waiting import until


@pytest.mark.parametrize("bridged", [True, False], ids=["message", "dispatch"])
async def test_every_retry_is_performed(shop: Shop, sqlite_url: str, bridged: bool) -> None:
    app = Celery(broker=shop.url, set_as_current=False)
    app.conf.task_default_queue = shop.queue
    sent: list[tuple[str, int]] = []

    @app.task(name="mail.send", bind=True, shared=False)
    def send(task: Any, addresses: list[str]) -> None:
        for address in addresses:
            if address != "good" and not task.request.retries:
                task.retry([[address]], countdown=0, throw=False)
            else:
                sent.append((address, task.request.retries))

    @aj.job("mail.send", retry=aj.Retry(attempts=1))
    def send_job(addresses: list[str]) -> None:
        call_task(app.tasks["mail.send"], addresses)

    addresses = ["a", "good", "b", "c"]
    runtime = aj.Runtime(jobs=[send_job], store=sqlite_url)
    try:
        async with runtime, CeleryBridge(runtime, queues=[shop.queue], app=app):
            if bridged:
                send.delay(addresses)
            else:
                await send_job.dispatch(addresses)
            await until(lambda: len(sent) >= len(addresses))
    finally:
        pools.reset()
        app.close()
    assert sorted(sent) == [("a", 1), ("b", 1), ("c", 1), ("good", 0)]
