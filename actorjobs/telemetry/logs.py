"""Adds the attempt to log records and writes them as text or JSON, one line each."""

from __future__ import annotations

import json
import logging
import sys
from datetime import UTC, datetime
from typing import Any, Final, TextIO

from opentelemetry import trace

from actorjobs._jobs import running_context
from actorjobs._support.text import escape_unprintable

__all__ = ["AttemptFilter", "JsonFormatter", "TextFormatter"]

FORMATS: Final = ("text", "json")

FIELDS: Final = ("run_id", "job", "attempt", "tenant", "trace_id", "span_id")
"""The attributes that records get while a handler runs."""

_USUAL: Final = frozenset({*vars(logging.makeLogRecord({})), "message", "asctime", "taskName"})


class AttemptFilter(logging.Filter):
    """Adds the running attempt to every record, also in the handler's tasks and threads. It sets the attributes in
    `FIELDS` unless the call sets them.

    Add it to a handler (`handler.addFilter`), because the filters of a logger do not see the records of its children.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        context = running_context()
        if context is not None:
            shown: dict[str, Any] = {name: getattr(context, name, None) for name in FIELDS}
            here = trace.get_current_span().get_span_context()
            is_inside = here.is_valid and f"{here.trace_id:032x}" == context.trace_id
            shown["span_id"] = f"{here.span_id:016x}" if is_inside else (context.traceparent or "")[36:52]
            for name, value in shown.items():
                if value is not None and getattr(record, name, None) is None:
                    setattr(record, name, value)
        return True


class TextFormatter(logging.Formatter):
    """A line of text that ends with the attempt, as `run_id=... job=...`."""

    def __init__(self, *, terminal: bool = False) -> None:
        """Tracebacks keep their lines on a terminal. Elsewhere each event is one line."""
        super().__init__("%(asctime)s %(levelname)s %(process)d %(name)s: %(message)s")
        self._is_for_terminal = terminal

    def formatMessage(self, record: logging.LogRecord) -> str:
        kept = ((name, getattr(record, name, None)) for name in FIELDS)
        fields = (f"{name}={value!s}" for name, value in kept if value)
        return escape_unprintable(" ".join([super().formatMessage(record), *fields]))

    def format(self, record: logging.LogRecord) -> str:
        text = super().format(record)
        return text if self._is_for_terminal else escape_unprintable(text)


class JsonFormatter(logging.Formatter):
    """One JSON object in each line: `time` (UTC), `level`, `logger`, `message`, `process`, the attempt, `extra`,
    `exception` with the traceback, and `stack` if requested."""

    def format(self, record: logging.LogRecord) -> str:
        shown: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            "process": record.process,
        }
        extra = {name: value for name, value in vars(record).items() if name not in _USUAL and value is not None}
        shown = {**extra, **shown}
        if record.exc_info:
            shown["exception"] = self.formatException(record.exc_info)
        elif record.exc_text:  # a child process has already formatted its traceback
            shown["exception"] = record.exc_text
        if record.stack_info:
            shown["stack"] = self.formatStack(record.stack_info)
        try:
            return _json(shown)
        except (TypeError, ValueError, RecursionError):
            return _json({name: _sound(value) for name, value in shown.items()})


def configure_logs(level: int, log_format: str, *, stream: TextIO | None = None) -> None:
    """Log this process to standard error: actorjobs from this level on, others from warnings on."""
    target: TextIO = sys.stderr if stream is None else stream
    handler = logging.StreamHandler(target)
    handler.addFilter(AttemptFilter())
    handler.setFormatter(JsonFormatter() if log_format == "json" else TextFormatter(terminal=target.isatty()))
    logging.basicConfig(level=logging.WARNING, handlers=[handler])
    logging.getLogger("actorjobs").setLevel(level)


def _json(value: object) -> str:
    return json.dumps(value, default=_shown, ensure_ascii=True, allow_nan=False)


def _sound(value: object) -> object:
    """The value if JSON can hold it, otherwise its `repr`."""
    try:
        _json(value)
    except (TypeError, ValueError, RecursionError):
        return _shown(value)
    return value


def _shown(value: object) -> str:
    try:
        return repr(value)
    except Exception:
        return f"<{type(value).__name__}>"
