"""A span's error is small enough for a full batch, and shows the handler's frames."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from opentelemetry.exporter.otlp.proto.common.trace_encoder import encode_spans
from sqlalchemy.exc import NoResultFound

import actorjobs as aj
from actorjobs._codec import truncate_error
from actorjobs.telemetry._tracing.errors import record
from actorjobs.telemetry._tracing.tracer import open_tracing
from actorjobs.telemetry.setup import MAX_BATCH_SPANS
from tests.telemetry.conftest import Traces
from tests.telemetry.support import bulk_app
from tests.telemetry.support.bulk_app import LONG_MESSAGE, GatewayError, call_library
from tests.telemetry.support.trees import process_spans
from tests.telemetry.tracing.test_tracer import DESTINATION, make_envelope

SECRET = "hunter2-hunter2"
QUALIFIED_NAME = "tests.telemetry.support.bulk_app.GatewayError"


def read_event(span: Any) -> dict[str, str]:
    [event] = span.events
    return {name.removeprefix("exception."): value for name, value in event.attributes.items()}


def assert_full_batches_fit(traces: Traces) -> None:
    for span in traces.spans:
        assert encode_spans([span] * MAX_BATCH_SPANS).ByteSize() < 1_000_000
        assert encode_spans([span]).ByteSize() * 512 < 3 * 1024 * 1024


def catch(function: Callable[[], object]) -> Exception:
    try:
        function()
    except Exception as error:
        return error
    raise AssertionError


def record_error(traces: Traces, error: Exception, package: str | None = None) -> dict[str, str]:
    span = traces.provider.get_tracer("test").start_span("attempt")
    record(span, truncate_error(error), is_failure=True, package=package)
    span.end()
    return read_event(span)


def query() -> None:
    call_library(GatewayError(LONG_MESSAGE))


def chained() -> None:
    error = GatewayError(LONG_MESSAGE)
    error.__cause__ = catch(query)
    call_library(error)


def task_group() -> None:
    raise ExceptionGroup("tasks", [catch(query)])


def nested_groups() -> None:
    groups = [ExceptionGroup("inner", [catch(query) for _ in range(5)]) for _ in range(5)]
    raise ExceptionGroup("outer", groups)


def recursive(depth: int = 40) -> None:
    (lambda: recursive(depth - 1) if depth else query())()  # Python collapses identical frames.


@pytest.mark.parametrize(
    ("handler", "name"),
    [
        (query, QUALIFIED_NAME),
        (chained, QUALIFIED_NAME),
        (task_group, QUALIFIED_NAME),
        (nested_groups, "ExceptionGroup"),
        (recursive, QUALIFIED_NAME),
    ],
)
def test_long_traceback_keeps_the_applications_frames(traces: Traces, handler: Callable[[], None], name: str) -> None:
    event = record_error(traces, catch(handler))
    assert len(event["stacktrace"].encode()) <= 2048
    assert f"in {handler.__name__}\n" in event["stacktrace"]
    assert "GatewayError: エラー" in event["stacktrace"]
    assert event["type"] == name
    if handler is not recursive:
        assert "in query\n" in event["stacktrace"]
    assert_full_batches_fit(traces)


def test_installed_handler_keeps_its_frames(traces: Traces) -> None:
    namespace: dict[str, Any] = {"call_library": call_library}
    source = "def handler(): call_library(OSError(), depth=40)"
    exec(compile(source, "/venv/site-packages/shop/jobs.py", "exec"), namespace)
    assert "in handler\n" in record_error(traces, catch(namespace["handler"]), package="shop")["stacktrace"]


def test_short_traceback_is_whole(traces: Traces) -> None:
    error = catch(lambda: int("x"))
    assert record_error(traces, error)["stacktrace"] == truncate_error(error).stack


def test_builtin_type_is_bare_even_if_its_cause_has_the_same_name(traces: Traces) -> None:
    error = ConnectionError("down")
    error.__cause__ = type("ConnectionError", (Exception,), {"__module__": "requests.exceptions"})()
    assert record_error(traces, error)["type"] == "ConnectionError"
    assert record_error(traces, NoResultFound())["type"] == "sqlalchemy.exc.NoResultFound"


def test_type_ignores_an_error_that_the_message_quotes(traces: Traces) -> None:
    error = TimeoutError("The upstream reported:\nrequests.exceptions.TimeoutError: slow")
    assert record_error(traces, error)["type"] == "TimeoutError"


def test_send_and_step_spans_are_bounded(traces: Traces) -> None:
    tracer = open_tracing(traces.provider, destination=DESTINATION, get_definition=lambda _job: None)
    for block in (tracer.trace_dispatch([make_envelope()]), tracer.step("charge")):
        with pytest.raises(GatewayError), block:
            chained()
    assert read_event(traces.spans[0])["type"] == QUALIFIED_NAME
    assert_full_batches_fit(traces)


@pytest.mark.slow_variants
@pytest.mark.parametrize("job", [bulk_app.fail_async, bulk_app.fail_sync, bulk_app.fail_isolated], ids=lambda j: j.name)
async def test_only_the_span_of_a_failed_attempt_is_shortened(traces: Traces, sqlite_url: str, job: Any) -> None:
    async with traces.runtime(sqlite_url, job):
        run = await job.dispatch(SECRET)
        with pytest.raises(aj.RunFailed):
            await run.result(timeout=60)
        [stored] = (await run.run()).errors
    [span] = process_spans(traces.spans)
    event = read_event(span)
    assert (event["type"], (span.attributes or {})["error.type"]) == (QUALIFIED_NAME, "GatewayError")
    assert f"in {job.name}\n" in event["stacktrace"]
    assert SECRET not in span.to_json()
    assert_full_batches_fit(traces)
    assert min(len(stored.message.encode()), len(stored.stack.encode())) > 8000
