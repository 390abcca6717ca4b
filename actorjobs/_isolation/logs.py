"""Forward the log records of a child process to its worker, which emits them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from actorjobs import _codec as codec
from actorjobs._codec.round_trip import contains_records
from actorjobs._jobs.handler.log_capture import is_capture_paused
from actorjobs.telemetry.logs import enable_loggers

logger = logging.getLogger("actorjobs.worker")

MAX_TEXT_LENGTH: Final = 64 * 1024
_FORMATTED_FIELDS: Final = frozenset({"args", "exc_info", "exc_text", "message", "msg"})


class ForwardingHandler(logging.Handler):
    """A logging handler that sends records to the worker.

    A process forked by a job handler has no pipe, so it writes to stderr instead.
    """

    def __init__(self, send: Callable[[Mapping[str, Any]], bool]) -> None:
        super().__init__()
        self._send = send
        self._formatter = logging.Formatter()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            if not self._send(self._serialize(record)) and logging.lastResort is not None:
                logging.lastResort.handle(record)
        except Exception:
            self.handleError(record)

    def _serialize(self, record: logging.LogRecord) -> dict[str, Any]:
        fields = {name: _to_json_value(value) for name, value in vars(record).items() if name not in _FORMATTED_FIELDS}
        fields["msg"] = codec.clip(record.getMessage(), MAX_TEXT_LENGTH)
        if record.exc_info:
            fields["exc_text"] = codec.clip(self._formatter.formatException(record.exc_info), MAX_TEXT_LENGTH)
        return fields


def forward_logs(send: Callable[[Mapping[str, Any]], bool]) -> None:
    """Send the records that reach the root logger to the worker instead of their handlers.

    The worker has the application's handlers too, so keeping them here would emit each
    record twice. A logger that does not propagate keeps its handlers, whose filters may
    depend on this process's context.
    """
    enable_loggers()
    for target in logging.root.manager.loggerDict.values():
        if isinstance(target, logging.Logger) and _reaches_root(target):
            target.handlers.clear()
    logging.root.handlers[:] = [ForwardingHandler(send)]


def _reaches_root(target: logging.Logger) -> bool:
    return target.parent is None or (target.propagate and _reaches_root(target.parent))


def _to_json_value(value: object) -> object:
    if value is None or isinstance(value, bool | float):
        return value
    if isinstance(value, int):
        return value if -(1 << 63) <= value < 1 << 63 else repr(value)
    if isinstance(value, str):
        return codec.clip(value, MAX_TEXT_LENGTH)
    with suppress(Exception):  # `extra` can contain arbitrary objects.
        if not contains_records(value):  # A model's JSON can reveal the secret fields that its `repr` hides.
            return codec.decode(codec.encode(value, limit=MAX_TEXT_LENGTH))
    return codec.clip(repr(value), MAX_TEXT_LENGTH)


def replay_record(fields: Mapping[str, Any]) -> None:
    """Emit a child's log record if its level is enabled in this process.

    Call this in a copy of the run's context.
    """
    is_capture_paused.set(True)
    record = logging.makeLogRecord(dict(fields))
    try:
        target = logging.getLogger(record.name)
        if target.isEnabledFor(record.levelno):
            target.handle(record)
    except Exception:  # An error in the application's log filter or handler must not kill the child.
        logger.warning("Failed to emit a log record from a child process", exc_info=True)


def levels() -> dict[str, int]:
    """Return the configured log levels by logger name. The root's name is empty."""
    loggers = logging.root.manager.loggerDict.items()
    configured = {name: logger.level for name, logger in loggers if isinstance(logger, logging.Logger) and logger.level}
    return {"": logging.root.level, **configured}


def set_levels(logger_levels: Mapping[str, int]) -> None:
    for name, level in logger_levels.items():
        logging.getLogger(name or None).setLevel(level)
