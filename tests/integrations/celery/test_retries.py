"""The retries of a migrated task, and the `argsrepr` of its requests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from celery import Celery
from celery.exceptions import Retry
from kombu import pools

import actorjobs as aj
from actorjobs.integrations.celery import CeleryBridge, CeleryJSON, call_task, forward
from tests.integrations.celery.conftest import Shop
from tests.support.waiting import TIMEOUT_SECONDS, until


@pytest.fixture
def app(shop: Shop) -> Iterator[Celery]:
    app = Celery(broker=shop.url, set_as_current=False)
    app.conf.task_default_queue = shop.queue
    yield app
    pools.reset()
    app.close()


@pytest.mark.parametrize("bridged", [True, False], ids=["message", "dispatch"])
async def test_every_retry_is_performed(app: Celery, shop: Shop, sqlite_url: str, bridged: bool) -> None:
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
    async with runtime, CeleryBridge(runtime, queues=[shop.queue], app=app):
        if bridged:
            send.delay(addresses)
        else:
            await send_job.dispatch(addresses)
        await until(lambda: len(sent) >= len(addresses))
    assert sorted(sent) == [("a", 1), ("b", 1), ("c", 1), ("good", 0)]


@pytest.mark.parametrize("throw", [False, True], ids=["not thrown", "caught"])
async def test_retry_records_its_error(app: Celery, sqlite_url: str, throw: bool) -> None:
    @app.task(name="mail.send", bind=True, shared=False)
    def send(task: Any) -> None:
        if not task.request.retries:
            with suppress(Retry):
                task.retry(exc=ConnectionError("SMTP is down"), countdown=0, throw=throw)

    @aj.job("mail.send", retry=aj.Retry(attempts=1))
    def send_job() -> None:
        call_task(app.tasks["mail.send"])

    async with aj.Runtime(jobs=[send_job], store=sqlite_url) as runtime:
        run = await runtime.runs.wait((await send_job.dispatch()).id, timeout=TIMEOUT_SECONDS)
    assert run.state == "succeeded"
    assert [(error.name, error.message) for error in run.errors] == [("ConnectionError", "SMTP is down")]


@pytest.mark.parametrize("path", ["message", "link", "dispatch", "forward"])
async def test_request_has_the_producers_reprs(app: Celery, shop: Shop, sqlite_url: str, path: str) -> None:
    seen: list[tuple[str, str]] = []

    @app.task(name="shop.charge", bind=True, shared=False)
    def charge(task: Any, order: int, card: str) -> None:
        seen.append((task.request.argsrepr, task.request.kwargsrepr))
        changes: list[dict[str, Any]] = [{}, {"args": [8]}, {"argsrepr": "(retried)"}]
        if task.request.retries < len(changes):
            task.retry(countdown=0, **changes[task.request.retries])

    @aj.job("shop.charge", retry=aj.Retry(attempts=1))
    def charge_job(order: CeleryJSON, *, card: CeleryJSON) -> None:
        call_task(app.tasks["shop.charge"], order, card=card)

    @aj.job("shop.start")
    async def start(card: str) -> None:
        if path == "forward":
            await forward(app, "shop.charge", 7, card=card)

    reprs = {"argsrepr": "(order)", "kwargsrepr": ""}
    runtime = aj.Runtime(jobs=[charge_job, start], store=sqlite_url)
    async with runtime, CeleryBridge(runtime, queues=[shop.queue], app=app):
        if path == "message":
            charge.apply_async((7,), {"card": "visa"}, **reprs)
        elif path == "link":
            app.send_task("shop.start", ("visa",), link=charge.si(7, card="visa").set(**reprs))
        elif path == "dispatch":
            await charge_job.options(meta={"celery": reprs}).dispatch(7, card="visa")
        else:
            await start.options(meta={"celery": reprs}).dispatch("visa")
        await until(lambda: len(seen) == 4)
        assert not [run for run in await runtime.runs.list() if "visa" in str(run.meta)]
    assert seen == [("(order)", ""), ("(order)", ""), ("(8,)", ""), ("(retried)", "")]
