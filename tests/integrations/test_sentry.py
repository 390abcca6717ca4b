"""Reporting dead letters through the Sentry SDK."""

from __future__ import annotations

import asyncio
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest
import sentry_sdk
from sentry_sdk.integrations.sqlalchemy import SqlalchemyIntegration
from sentry_sdk.transport import Transport
from sqlalchemy import NullPool, create_engine

import actorjobs as aj
from actorjobs._support import framework_hooks
from actorjobs.integrations.sentry import SentryObserver
from actorjobs.telemetry._tracing.suppression import suppress_instrumentation
from tests.support.waiting import until

DSN = "http://key@localhost/1"
EVENTS: list[dict[str, Any]] = []


class RecordingTransport(Transport):
    """A transport that records events instead of sending them."""

    def capture_envelope(self, envelope: Any) -> None:
        EVENTS.extend(event for item in envelope.items if (event := item.get_event()) is not None)


@pytest.fixture(autouse=True)
def sentry() -> Generator[None]:
    EVENTS.clear()
    before = [*framework_hooks.around_calls]
    imports = [*framework_hooks.first_imports]
    sentry_sdk.init(DSN, transport=RecordingTransport, release="shop@7", default_integrations=False)
    yield
    sentry_sdk.get_global_scope().set_client(None)
    framework_hooks.around_calls[:] = before
    framework_hooks.first_imports[:] = imports


@aj.job("shop:charge", queue="payments", retry=aj.Retry(attempts=2, backoff=aj.Fixed(0)))
def charge(order: int) -> None:
    sentry_sdk.set_tag("order", order)
    if order == 1:
        raise ValueError("no such card")
    sentry_sdk.capture_message(f"charged {order}")


@aj.job("shop:export", isolation="process", retry=aj.Retry(attempts=1))
async def export() -> None:
    raise OSError("disk full")


async def test_dead_letter_is_reported_as_one_event(sqlite_url: str, caplog: pytest.LogCaptureFixture) -> None:
    async with aj.Runtime(jobs=[charge], store=sqlite_url, observers=[SentryObserver()]) as runtime:
        failed = await charge.options(tenant="acme").dispatch(1)
        await until(lambda: EVENTS)
        other = await runtime.runs.wait((await charge.dispatch(2)).id, timeout=60)
        run = await failed.run()
        await runtime.runs.delete(run.id)
    assert "failed on event" not in caplog.text
    event, message = EVENTS
    [error] = event["exception"]["values"]
    assert (error["type"], error["value"]) == ("ValueError", "no such card")
    assert error["stacktrace"]["frames"][-1]["context_line"].strip() == 'raise ValueError("no such card")'
    assert event["tags"] == {"job": "shop:charge", "queue": "payments", "tenant": "acme"}
    assert event["contexts"]["run"]["id"] == run.id
    assert event["contexts"]["trace"]["trace_id"] == run.trace_id
    assert (event["level"], event["release"], event["transaction"]) == ("error", "shop@7", "shop:charge")
    assert message["tags"] == {"job": "shop:charge", "queue": "payments", "order": 2}
    assert message["contexts"]["trace"]["trace_id"] == other.trace_id


@pytest.mark.slow
async def test_concurrent_runs_keep_their_tags(sqlite_url: str) -> None:
    both_running = asyncio.Barrier(2)

    @aj.job("shop:overlap")
    async def overlap(ctx: aj.JobContext) -> None:
        await both_running.wait()
        sentry_sdk.capture_message(str(ctx.tenant))

    async with aj.Runtime(jobs=[overlap], store=sqlite_url, observers=[SentryObserver()]):
        for run in [await overlap.options(tenant=name).dispatch() for name in ("a", "b")]:
            await run.result()
    assert {event["message"]: event["tags"]["tenant"] for event in EVENTS} == {"a": "a", "b": "b"}


@pytest.mark.slow
def test_suppression_drops_statements_but_not_errors() -> None:
    integrations = [SqlalchemyIntegration()]
    sentry_sdk.init(DSN, transport=RecordingTransport, default_integrations=False, integrations=integrations)
    with sentry_sdk.isolation_scope(), create_engine("sqlite://", poolclass=NullPool).connect() as connection:
        connection.exec_driver_sql("SELECT 1")
        with suppress_instrumentation():
            connection.exec_driver_sql("SELECT 2")
            sentry_sdk.capture_exception(OSError())
    [event] = EVENTS
    assert [crumb["message"] for crumb in event["breadcrumbs"]["values"]] == ["SELECT 1"]


@pytest.mark.slow
async def test_report_retries_reports_every_failure(sqlite_url: str) -> None:
    observer = SentryObserver(report_retries=True)
    async with aj.Runtime(jobs=[charge, export], store=sqlite_url, observers=[observer]):
        await charge.dispatch(1)
        await export.dispatch()
        await until(lambda: len(EVENTS) == 3)
    assert sorted((event["transaction"], event["level"]) for event in EVENTS) == [
        ("shop:charge", "error"),
        ("shop:charge", "warning"),
        ("shop:export", "error"),
    ]


@aj.job("shop:buffer", isolation="process")
def buffer_events(marker: Path) -> None:
    class MarkingTransport(RecordingTransport):
        def flush(self, timeout: float, callback: Any = None) -> None:
            marker.touch()

    sentry_sdk.init(DSN, transport=MarkingTransport, default_integrations=False)


@pytest.mark.slow
async def test_child_flushes_without_an_exit_handler(sqlite_url: str, tmp_path: Path) -> None:
    async with aj.Runtime(jobs=[buffer_events], store=sqlite_url):
        await (await buffer_events.dispatch(tmp_path / "flushed")).result()
    assert (tmp_path / "flushed").exists()
