"""Log records identify their attempt and are formatted as single lines."""

from __future__ import annotations

import asyncio
import io
import json
import logging
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace

import actorjobs as aj
from actorjobs.telemetry.logs import AttemptFilter, JsonFormatter, TextFormatter
from tests.cli.conftest import Shell
from tests.telemetry.conftest import Traces

APP = logging.getLogger("shop.mail")


@pytest.fixture
def log_stream() -> Iterator[io.StringIO]:
    """A stream that captures all log records as JSON."""
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.addFilter(AttemptFilter())
    handler.setFormatter(JsonFormatter())
    logging.root.addHandler(handler)
    yield stream
    logging.root.removeHandler(handler)


@aj.job("chatty", retry=aj.Retry(1))
async def chatty(ctx: aj.JobContext, fails: bool) -> None:
    APP.warning("on the loop")
    await asyncio.to_thread(APP.warning, "in a thread")
    await asyncio.create_task(_log_in_task())
    ctx.log.warning("by ctx.log", extra={"order": 7})
    if fails:
        raise ValueError("two\nlines")


async def _log_in_task() -> None:
    APP.warning("in a task")


def _lines(stream: io.StringIO) -> list[dict[str, Any]]:
    return [json.loads(line) for line in stream.getvalue().splitlines()]


@pytest.mark.slow
async def test_every_record_in_a_handler_identifies_its_attempt(
    traces: Traces, sqlite_url: str, log_stream: io.StringIO
) -> None:
    async with traces.runtime(sqlite_url, chatty) as runtime:
        run = await chatty.options(tenant="acme").dispatch(False)
        await run.result(timeout=60)
        [attempt] = await runtime.runs.attempts(run.id)
        APP.warning("afterwards")
    expected = {
        "run_id": run.id,
        "job": "chatty",
        "attempt": 1,
        "tenant": "acme",
        "trace_id": attempt.trace_id,
        "span_id": attempt.span_id,
    }
    lines = [line for line in _lines(log_stream) if line["level"] == "warning"]
    assert [line["message"] for line in lines] == [
        "on the loop",
        "in a thread",
        "in a task",
        "by ctx.log",
        "afterwards",
    ]
    assert [{name: line.get(name) for name in expected} for line in lines[:4]] == [expected] * 4
    assert lines[3]["order"] == 7
    assert not expected.keys() & lines[4].keys()


@pytest.mark.slow
async def test_logged_ids_match_the_stored_attempt_without_an_sdk(sqlite_url: str, log_stream: io.StringIO) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[chatty]) as runtime:
        run = await chatty.dispatch(False)
        await run.result(timeout=60)
        [attempt] = await runtime.runs.attempts(run.id)
    lines = [line for line in _lines(log_stream) if line["logger"] == "shop.mail"]
    assert {(line["trace_id"], line.get("span_id")) for line in lines} == {(attempt.trace_id, None)}
    assert attempt.span_id is None


async def test_failure_log_identifies_the_attempt(traces: Traces, sqlite_url: str, log_stream: io.StringIO) -> None:
    async with traces.runtime(sqlite_url, chatty) as runtime:
        run = await chatty.options(tenant="acme").dispatch(True)
        await runtime.runs.wait(run.id, timeout=60)
        [attempt] = await runtime.runs.attempts(run.id)
    [line] = [line for line in _lines(log_stream) if line["logger"] == "actorjobs.runtime"]
    assert (line["run_id"], line["attempt"], line["span_id"]) == (run.id, 1, attempt.span_id)
    assert (line["job"], line["tenant"], line["trace_id"]) == ("chatty", "acme", attempt.trace_id)
    assert "two lines" in line["message"]


@pytest.mark.slow
@pytest.mark.parametrize(("fails", "logger_name"), [(True, "actorjobs.runtime"), (False, "actorjobs.attempts")])
async def test_outcome_is_logged_in_the_span_of_its_attempt(
    traces: Traces, sqlite_url: str, caplog: pytest.LogCaptureFixture, fails: bool, logger_name: str
) -> None:
    spans: list[tuple[str, str]] = []

    def record_current_span(record: logging.LogRecord) -> bool:
        if record.name == logger_name:
            current = trace.get_current_span().get_span_context()
            spans.append((f"{current.trace_id:032x}", f"{current.span_id:016x}"))
        return True

    caplog.set_level(logging.INFO, "actorjobs.attempts")
    with caplog.filtering(record_current_span):
        async with traces.runtime(sqlite_url, chatty) as runtime:
            run = await chatty.dispatch(fails)
            await runtime.runs.wait(run.id, timeout=60)
            [attempt] = await runtime.runs.attempts(run.id)
    assert spans == [(attempt.trace_id, attempt.span_id)]


def _record(message: str, *arguments: object, error: BaseException | None = None, **extra: Any) -> logging.LogRecord:
    info = None if error is None else (type(error), error, error.__traceback__)
    record = logging.LogRecord("shop", logging.ERROR, __file__, 1, message, arguments, info)
    vars(record).update(extra)
    return record


class _BrokenRepr:
    def __repr__(self) -> str:
        raise RuntimeError("broken repr")


CIRCULAR: list[Any] = []
CIRCULAR.append(CIRCULAR)


def _raised_error() -> ValueError:
    try:
        raise ValueError("a\r\nb")
    except ValueError as error:
        return error


RECORDS = [
    _record("plain"),
    _record("two\nlines \x1b[31m\u2028 of %s", "a\nb", run_id="r1", tenant="a\nb"),
    _record("failed", error=_raised_error(), run_id="r1", attempt=2, odd=object()),
    _record("not utf: \udcff", extra_text="\udcff"),
    _record("no JSON", pairs={(1, 2): 2}, circular=CIRCULAR, number=float("nan"), odd=_BrokenRepr(), order=7),
    _record("with its stack", stack_info="Stack (most recent call last):\n  File"),
]


@pytest.mark.parametrize("formatter", [TextFormatter(), JsonFormatter()])
@pytest.mark.parametrize("record", RECORDS)
def test_each_record_is_one_line(formatter: logging.Formatter, record: logging.LogRecord) -> None:
    text = formatter.format(record)
    assert len(text.splitlines()) == 1
    assert text.isprintable()
    text.encode()


def test_unserializable_extras_still_produce_valid_json() -> None:
    def reject(name: str) -> None:
        raise AssertionError(f"{name} is not JSON")

    entry = json.loads(JsonFormatter().format(RECORDS[4]), parse_constant=reject)
    assert (entry["message"], entry["order"], entry["pairs"], entry["number"]) == ("no JSON", 7, "{(1, 2): 2}", "nan")
    assert (entry["circular"], entry["odd"]) == ("[[...]]", "<_BrokenRepr>")
    assert json.loads(JsonFormatter().format(RECORDS[5]))["stack"].startswith("Stack")


def test_text_format_ends_with_the_attempt_fields() -> None:
    text = TextFormatter().format(_record("sent %s", "it", run_id="r1", job="mail", attempt=2))
    assert text.endswith(" ERROR " + f"{RECORDS[0].process} shop: sent it run_id=r1 job=mail attempt=2")


def test_terminal_format_keeps_multiline_tracebacks() -> None:
    text = TextFormatter(terminal=True).format(_record("failed", error=_raised_error()))
    assert text.splitlines()[1] == "Traceback (most recent call last):"


def test_json_has_the_traceback_and_a_time_in_utc() -> None:
    entry = json.loads(JsonFormatter().format(RECORDS[2]))
    assert entry["exception"].startswith("Traceback")
    assert "ValueError: a\r\nb" in entry["exception"]
    assert entry["time"].endswith("+00:00")
    assert (entry["run_id"], entry["attempt"], entry["level"]) == ("r1", 2, "error")


def test_filter_keeps_explicit_extra_fields() -> None:
    record = _record("x", run_id="explicit")
    assert AttemptFilter().filter(record)
    assert vars(record)["run_id"] == "explicit"


@pytest.mark.long
@pytest.mark.parametrize("processes", [[], ["--processes", "2"]])
def test_worker_writes_one_json_object_per_line(tmp_path: Path, processes: list[str]) -> None:
    (tmp_path / "shop.py").write_text(textwrap.dedent(APPLICATION), encoding="utf-8")
    shell = Shell(tmp_path)
    try:
        run_id = shell.json("dispatch", "talk", '{"word": "one\\ntwo"}')["id"]
        completed = shell("worker", "--burst", "--log-format", "json", *processes)
    finally:
        shell.close()
    assert completed.returncode == 0, completed.stderr
    lines = [json.loads(line) for line in completed.stderr.splitlines()]
    [entry] = [line for line in lines if line["logger"] == "shop"]
    assert (entry["message"], entry["run_id"], entry["job"], entry["attempt"]) == ("one\ntwo", run_id, "talk", 1)
    assert entry["exception"].endswith("ZeroDivisionError: division by zero")
    assert (len(entry["trace_id"]), entry.get("span_id")) == (32, None)


@pytest.mark.slow
def test_unknown_log_format_is_rejected(tmp_path: Path) -> None:
    completed = Shell(tmp_path)("worker", "--log-format", "xml")
    assert completed.returncode == 2
    assert "Expected text or json, got 'xml'." in completed.stderr


APPLICATION = """
    import logging
    import actorjobs as aj

    @aj.job("talk")
    def talk(word: str) -> None:
        try:
            1 / 0
        except ZeroDivisionError:
            logging.getLogger("shop").exception(word)

    runtime = aj.Runtime(jobs=[talk])
"""


async def test_failure_line_identifies_its_attempt_once(sqlite_url: str, caplog: pytest.LogCaptureFixture) -> None:
    async with aj.Runtime(store=sqlite_url, jobs=[chatty]) as runtime:
        run = await chatty.options(tenant="acme").dispatch(True)
        await runtime.runs.wait(run.id, 60)
    [record] = (record for record in caplog.records if hasattr(record, "outcome"))
    [line] = TextFormatter().format(record).splitlines()
    message, _ = line.split("Traceback")
    assert [message.count(text) for text in (run.id, "chatty", "attempt", "tenant=acme")] == [1, 1, 1, 1]
    assert json.loads(JsonFormatter().format(record))["run_id"] == run.id
