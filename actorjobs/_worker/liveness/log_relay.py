"""Pass the heartbeat thread's log records to another thread, so that it never waits for the log.

If nothing reads the log's pipe, a log call blocks while it holds the handler's lock. That
can be what blocks the event loop, which the heartbeat thread must be able to detect.
"""

from __future__ import annotations

import logging
import threading
from queue import SimpleQueue

MAX_RECORDS = 1000
"""The number of waiting records beyond which new records are dropped."""
FLUSH_TIMEOUT = 2.0

_LOGGERS = (
    "actorjobs.runtime",
    "actorjobs.store",
    "actorjobs.worker",
    "asyncio",
    "sqlalchemy.engine.Engine",
    "sqlalchemy.pool.impl.QueuePool",
)
"""The loggers that a heartbeat can reach. A logger's filter does not apply to its children."""

_this_thread = threading.local()


class LogRelay:
    """A thread that writes the log records of the thread that starts it."""

    def __init__(self) -> None:
        self._records: SimpleQueue[logging.LogRecord | None] = SimpleQueue()
        self._writer = threading.Thread(target=self._write, name="actorjobs-heartbeat-log", daemon=True)

    def start(self) -> None:
        for name in _LOGGERS:
            filters = logging.getLogger(name).filters
            if _divert not in filters:
                filters.insert(0, _divert)  # The other filters apply when the record is written.
        self._writer.start()
        _this_thread.records = self._records

    def stop(self) -> None:
        """Wait up to `FLUSH_TIMEOUT` for the remaining records to be written."""
        self._records.put(None)
        self._writer.join(FLUSH_TIMEOUT)

    def _write(self) -> None:
        while (record := self._records.get()) is not None:
            logging.getLogger(record.name).handle(record)


def _divert(record: logging.LogRecord) -> bool:
    records = getattr(_this_thread, "records", None)
    if records is None:
        return True
    if records.qsize() < MAX_RECORDS:
        records.put(record)
    return False
