"""The lines that `ctx.log` keeps, and the records that it creates."""

from __future__ import annotations

import logging
import sys
from typing import Any
from unittest.mock import Mock, patch

import pytest

from actorjobs._jobs.handler.context import ContextInternals, JobLogger
from actorjobs._jobs.handler.logs import JOB_LOGGER, KeepLogs, LogSink, RawLine, format_record
from tests.jobs.handler.test_context import make_context


def make_logger(lines: list[RawLine]) -> JobLogger:
    sink = LogSink(KeepLogs(logging.INFO, all_loggers=False), lines.append)
    return make_context(_internals=ContextInternals(Mock(), "key", log_sink=sink)).log


@pytest.mark.parametrize(
    ("arguments", "options"),
    [
        (("100%",), {}),
        (("%s of %d", "é\ud800", 2), {}),
        (("%(name)s", {"name": "Ada"}), {}),
        (("%s", {}), {}),
        (("%s", (1, 2)), {}),
        ((42,), {}),
        (({"event": "sent", "level": "info", "password": "hunter2"},), {}),
        (("sent",), {"extra": {"count": 1, "headers": {"Cookie": "abc"}, "job": "other", "_private": 1}}),
        (("failed",), {"exc_info": ValueError("declined")}),
        (("%d", "not a number"), {}),
    ],
)
def test_kept_line_matches_the_emitted_record(arguments: tuple[Any, ...], options: dict[str, Any]) -> None:
    lines: list[RawLine] = []
    logger = logging.getLogger(JOB_LOGGER)
    with patch.object(logger, "handle") as handle:
        make_logger(lines).warning(*arguments, **options)
    [record] = handle.call_args.args
    assert lines == [format_record(record)._replace(created=lines[0].created)]


@pytest.mark.parametrize(("level", "count"), [(logging.INFO, 1), (logging.WARNING, 0)])
def test_record_is_created_only_to_be_emitted(caplog: pytest.LogCaptureFixture, level: int, count: int) -> None:
    lines: list[RawLine] = []
    log = make_logger(lines)
    with (
        caplog.at_level(level, JOB_LOGGER),
        patch.object(logging.LogRecord, "__init__", autospec=True, side_effect=logging.LogRecord.__init__) as create,
    ):
        log.info("sent")
        line_number = sys._getframe().f_lineno - 1  # pyright: ignore[reportPrivateUsage]
    assert (len(lines), create.call_count) == (1, count)
    assert [(record.pathname, record.lineno) for record in caplog.records] == [(__file__, line_number)] * count
