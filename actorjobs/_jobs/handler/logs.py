"""Collect what a handler logs, so that it can be stored with its attempt."""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import PurePath
from typing import Any, Final, NamedTuple, cast

import orjson

from actorjobs._codec import clip
from actorjobs._codec.redaction import REDACTED
from actorjobs._codec.secret_names import is_secret_field
from actorjobs.errors import InvalidOption, describe

JOB_LOGGER: Final = "actorjobs.job"
"""The name of the logger behind `ctx.log`."""

HEAD_BYTES: Final = 16 * 1024
TAIL_BYTES: Final = 48 * 1024
MAX_LINE_BYTES: Final = 4 * 1024
"""The stored size of a message, and separately of its traceback."""
LINE_OVERHEAD: Final = 32
"""The approximate stored size of a line's time, level, and punctuation."""
MAX_RAW_LENGTH: Final = 1_000_000
"""The number of characters of a message that are held in memory for redaction."""

FIELDS: Final = ("run_id", "job", "attempt", "tenant", "trace_id", "span_id")
"""The attributes that are added to log records while a handler runs."""
STANDARD_ATTRIBUTES: Final = frozenset({*vars(logging.makeLogRecord({})), "message", "asctime", "taskName"})
_OMITTED_ATTRIBUTES: Final = STANDARD_ATTRIBUTES.union(FIELDS)
_OMITTED_EVENT_KEYS: Final = frozenset({"level", "logger", "timestamp", *FIELDS})

_formatter = logging.Formatter()


class KeepLogs(NamedTuple):
    """The lowest level to keep, and whether it applies to loggers besides `ctx.log`."""

    level: int
    all_loggers: bool


def parse_keep_logs(value: object) -> KeepLogs | None:
    """Validate the `keep_logs` argument of a runtime.

    Returns:
        The setting, or `None` if no logs are kept.

    Raises:
        InvalidOption: The value is neither a boolean nor a level.
    """
    if isinstance(value, bool):
        return KeepLogs(logging.INFO, all_loggers=False) if value else None
    level = logging.getLevelNamesMapping().get(value.upper()) if isinstance(value, str) else value
    if not isinstance(level, int) or level <= 0:
        raise InvalidOption(f"Expected keep_logs to be True, False, or a level such as 'INFO', got {describe(value)}.")
    return KeepLogs(level, all_loggers=True)


class RawLine(NamedTuple):
    """A formatted record that has not been redacted yet."""

    created: float
    level: str
    logger: str
    message: str
    traceback: str = ""

    @property
    def size(self) -> int:
        """The approximate stored size in bytes."""
        return LINE_OVERHEAD + _measure(self.logger) + _measure(self.message) + _measure(self.traceback)


def _measure(text: str) -> int:
    size = len(text) if text.isascii() else len(text[:MAX_LINE_BYTES].encode())
    return size if size < MAX_LINE_BYTES else MAX_LINE_BYTES


def format_record(record: logging.LogRecord) -> RawLine:
    """Format a record immediately, because its arguments may change later."""
    try:
        texts = _format(record.msg, record.getMessage, vars(record), record.exc_info)
    except Exception as error:  # A logging call must never fail the handler.
        texts = _describe_failure(error, record.filename, record.lineno), ""
    return _build_line(record.created, record.levelname, str(record.name), *texts)


def format_call(level: int, template: object, args: tuple[object, ...], options: Mapping[str, Any]) -> RawLine:
    """Format a call of `JobLogger.log` like its record, which would take longer to create than to format."""
    try:
        render = partial(_interpolate, template, args)
        texts = _format(template, render, options.get("extra") or {}, options.get("exc_info"))
    except Exception as error:  # A logging call must never fail the handler.
        path, line_number, *_ = logging.getLogger(JOB_LOGGER).findCaller(stacklevel=3)
        texts = _describe_failure(error, PurePath(path).name, line_number), ""
    return _build_line(time.time(), logging.getLevelName(level), JOB_LOGGER, *texts)


def _interpolate(template: object, args: tuple[Any, ...]) -> str:
    """Apply the arguments by the rules of `logging.LogRecord`."""
    if len(args) == 1 and isinstance(args[0], Mapping) and args[0]:
        return str(template) % args[0]
    return str(template) % args if args else str(template)


def _describe_failure(error: Exception, filename: str, line_number: int) -> str:
    return f"Cannot format the record logged at {filename}:{line_number}: {type(error).__name__}"


def _build_line(created: float, level: str, logger: str, message: str, traceback: str) -> RawLine:
    texts = (level, logger, message[:MAX_RAW_LENGTH], traceback[-MAX_RAW_LENGTH:])
    if all(map(str.isascii, texts)):
        return RawLine(created, *texts)
    return RawLine(created, *(text.encode(errors="replace").decode() for text in texts))


def _format(
    template: object, render: Callable[[], str], attributes: Mapping[str, Any], exc_info: object
) -> tuple[str, str]:
    fields = {name: value for name, value in attributes.items() if name not in _OMITTED_ATTRIBUTES}
    traceback = ""
    if isinstance(template, Mapping) and "event" in template:  # structlog leaves the rendering to its formatter.
        event = cast("Mapping[str, Any]", template)
        fields |= {name: value for name, value in event.items() if name not in _OMITTED_EVENT_KEYS}
        message = str(fields.pop("event"))
        traceback = str(fields.pop("exception", ""))
        error = fields.pop("exc_info", None)
    else:
        message = render()
        error = None
    error = exc_info or error
    if error and not traceback:
        traceback = _formatter.formatException(_get_exc_info(error))
    if not fields:
        return message, traceback
    pairs = (
        f"{name}={REDACTED if is_secret_field(name, value) else repr(_redact_nested(value))}"
        for name, value in fields.items()
        if not name.startswith("_")
    )
    return " ".join([message, *pairs]), traceback


def _redact_nested(value: Any) -> Any:
    """Redact the items with secret names in nested containers, such as HTTP headers."""
    if isinstance(value, Mapping):
        items = cast("Mapping[object, Any]", value).items()
        return {key: REDACTED if is_secret_field(str(key), item) else _redact_nested(item) for key, item in items}
    if isinstance(value, list):
        return list(map(_redact_nested, cast("list[object]", value)))
    if type(value) is tuple:
        return tuple(map(_redact_nested, cast("tuple[object, ...]", value)))
    return value


def _get_exc_info(error: object) -> Any:
    """Convert the `exc_info` argument of a logging call to a tuple."""
    if isinstance(error, BaseException):
        return type(error), error, error.__traceback__
    return cast("Any", error) if isinstance(error, tuple) else sys.exc_info()


class AttemptLog:
    """The first and last lines that an attempt has logged. Any thread can append."""

    __slots__ = ("_head", "_head_size", "_lock", "_omitted", "_tail", "_tail_size")

    def __init__(self) -> None:
        self._lock = threading.RLock()  # A finalizer or a signal handler may log during an append.
        self._head: list[RawLine] = []
        self._tail: deque[RawLine] | None = None
        self._head_size = 0
        self._tail_size = 0
        self._omitted = 0

    def __bool__(self) -> bool:
        return bool(self._head)

    def append(self, line: RawLine) -> None:
        size = line.size
        with self._lock:
            if self._head_size < HEAD_BYTES:
                self._head.append(line)
                self._head_size += size
                return
            if self._tail is None:
                self._tail = deque()
            self._tail.append(line)
            self._tail_size += size
            while self._tail and self._tail_size > TAIL_BYTES:
                self._tail_size -= self._tail.popleft().size
                self._omitted += 1

    def lines(self) -> list[RawLine]:
        """Return the lines so far, with a line that counts the omitted lines."""
        with self._lock:
            lines = self._head.copy()
            if self._omitted:
                lines.append(RawLine(lines[-1].created, "WARNING", "actorjobs", f"Lines omitted: {self._omitted:,}"))
            return [*lines, *(self._tail or ())]


def encode_lines(lines: list[RawLine], redact: Callable[[str], str]) -> str:
    """Return the stored form of a log: a JSON array of `[time, level, logger, message]`."""
    rows: list[tuple[float, str, str, str]] = []
    loggers = {name: redact(name) for name in {line.logger for line in lines}}
    for line in lines:
        # Redact first, because a secret that was cut in two would no longer be found.
        message = clip(redact(line.message), MAX_LINE_BYTES)
        if line.traceback:
            message += "\n" + clip(redact(line.traceback), MAX_LINE_BYTES, keep_end=True)
        rows.append((round(line.created, 3), line.level, loggers[line.logger], message))
    return orjson.dumps(rows).decode()


def map_messages(stored: str, change: Callable[[str], str]) -> str:
    """Apply a function to each message in the output of `encode_lines`."""
    return orjson.dumps([(*fields, change(message)) for *fields, message in orjson.loads(stored)]).decode()


class LogSink(NamedTuple):
    """The destination of an attempt's lines, which may be in another process."""

    keep: KeepLogs
    append: Callable[[RawLine], object]
