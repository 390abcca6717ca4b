"""Sends the log records of a child to its worker, which writes them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any, Final

from actorjobs import _codec as codec

logger = logging.getLogger("actorjobs.worker")

MAX_TEXT_LENGTH: Final = 64 * 1024
_SPELLED_OUT: Final = frozenset({"args", "exc_info", "exc_text", "message", "msg"})


class ForwardingHandler(logging.Handler):
    """Sends records to the worker. A process that a handler forked has no pipe and writes to stderr."""

    def __init__(self, send: Callable[[Mapping[str, Any]], bool]) -> None:
        super().__init__()
        self._send = send
        self._formatter = logging.Formatter()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            if not self._send(self._fields(record)) and logging.lastResort is not None:
                logging.lastResort.handle(record)
        except Exception:
            self.handleError(record)

    def _fields(self, record: logging.LogRecord) -> dict[str, Any]:
        fields = {name: _sound(value) for name, value in vars(record).items() if name not in _SPELLED_OUT}
        fields["msg"] = codec.clip(record.getMessage(), MAX_TEXT_LENGTH)
        if record.exc_info:
            fields["exc_text"] = codec.clip(self._formatter.formatException(record.exc_info), MAX_TEXT_LENGTH)
        return fields


def _sound(value: object) -> object:
    if value is None or isinstance(value, bool | float):
        return value
    if isinstance(value, int):
        return value if -(1 << 63) <= value < 1 << 63 else repr(value)
    if isinstance(value, str):
        return codec.clip(value, MAX_TEXT_LENGTH)
    try:
        return codec.decode(codec.encode(value, limit=MAX_TEXT_LENGTH))
    except Exception:  # `extra` may hold anything
        return codec.clip(repr(value), MAX_TEXT_LENGTH)


def replay_record(fields: Mapping[str, Any]) -> None:
    """Write a child's record, if this process logs its level."""
    record = logging.makeLogRecord(dict(fields))
    try:
        target = logging.getLogger(record.name)
        if target.isEnabledFor(record.levelno):
            target.handle(record)
    except Exception:  # an error in the application's filter or handler must not end its child
        logger.warning("a log record of a child process cannot be written", exc_info=True)


def levels() -> dict[str, int]:
    """The levels that are set in this process, by logger. The root logger is ''."""
    known = logging.root.manager.loggerDict.items()
    own = {name: logger.level for name, logger in known if isinstance(logger, logging.Logger) and logger.level}
    return {"": logging.root.level, **own}


def set_levels(wanted: Mapping[str, int]) -> None:
    for name, level in wanted.items():
        logging.getLogger(name or None).setLevel(level)
