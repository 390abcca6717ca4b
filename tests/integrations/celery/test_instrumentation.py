"""Celery's instrumentation keeps working after a migration."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import sentry_sdk
from celery import Celery
from sentry_sdk.integrations.celery import CeleryIntegration
from sentry_sdk.transport import Transport

import actorjobs as aj
from actorjobs.integrations.celery import call_task
from actorjobs.integrations.celery._tasks.arguments import unpack_payload
from tests.integrations.celery.conftest import Shop
from tests.support.waiting import TIMEOUT_SECONDS, until

TRACEPARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


@pytest.fixture
def app() -> Iterator[Celery]:
    app = Celery(broker="memory://", set_as_current=False)
    yield app
    app.close()
    sentry_sdk.get_global_scope().set_client(None)  # This disables the patches, which Sentry cannot remove.


@pytest.mark.slow
async def test_sentry_reports_a_task_that_ran_before_it_started(app: Celery, sqlite_url: str) -> None:
    errors: list[str] = []

    class RecordingTransport(Transport):
        def capture_envelope(self, envelope: Any) -> None:
            if (event := envelope.get_event()) is not None:
                errors.append(event["exception"]["values"][-1]["value"])

    @asynccontextmanager
    async def start_sentry() -> AsyncGenerator[None]:
        sentry_sdk.init(
            "http://key@localhost/1",
            transport=RecordingTransport,
            release="shop@7",
            default_integrations=False,
            integrations=[CeleryIntegration()],
        )
        yield

    @app.task(name="mail.send", bind=True, typing=False, shared=False)
    def send(_task: Any, address: str) -> None:
        raise ConnectionError(address)

    @aj.job("mail.send", retry=aj.Retry(attempts=1))
    def send_job(address: str) -> None:
        call_task(app.tasks["mail.send"], address)

    for context, address in ((None, "before"), (start_sentry, "first"), (start_sentry, "second")):
        async with aj.Runtime(jobs=[send_job], store=sqlite_url, context=context) as runtime:
            await runtime.runs.wait((await send_job.dispatch(address)).id, timeout=TIMEOUT_SECONDS)
    assert errors == ["first", "second"]
    # Neither Sentry's wrapper nor Celery's own changes the arguments that a killed task's hooks receive.
    assert unpack_payload(app.tasks["mail.send"], {"address": "third"}) == (("third",), {})


@pytest.mark.long
@pytest.mark.parametrize("start", ["import", "context", "worker_process_init"])
async def test_sentry_reports_generated_jobs_and_their_errbacks(shop: Shop, sqlite_url: str, start: str) -> None:
    shop.environment["SHOP_SETTINGS"] = '{"imports": ["shop.monitored"], "beat_schedule": {}}'
    shop.environment["SHOP_SENTRY"] = start
    options = "context=shop.monitored.context," if start == "context" else ""
    shop.start_migrated(sqlite_url, options)
    await shop.produce("""
        from shop.monitored import alert, crash, fail

        fail.apply_async(link_error=alert.s())
        crash.apply_async(link_error=alert.s())
    """)
    expected = ["sentry alert ValueError", "sentry fail"]
    if start != "worker_process_init":  # The worker calls the errback of a killed task, and never gets this signal.
        expected.insert(1, "sentry alert WorkerLostError")
    await until(lambda: len(shop.log) >= len(expected))
    assert sorted(shop.log) == expected


@pytest.mark.slow_variants
@pytest.mark.parametrize("traceparent", [TRACEPARENT, None])
async def test_request_has_the_traceparent_of_the_dispatch(
    app: Celery, sqlite_url: str, traceparent: str | None
) -> None:
    @app.task(name="mail.send", bind=True, shared=False)
    def send(task: Any) -> Any:
        return task.request.get("traceparent")  # OpenTelemetry's instrumentation reads this attribute.

    @aj.job("mail.send")
    def send_job() -> Any:
        return call_task(app.tasks["mail.send"])

    async with aj.Runtime(jobs=[send_job], store=sqlite_url) as runtime:
        accepted = await runtime._submit(send_job.envelope().model_copy(update={"traceparent": traceparent}))
        run = await runtime.runs.wait(accepted.run_id, timeout=TIMEOUT_SECONDS)
    assert (run.state, run.result) == ("succeeded", traceparent)
