"""The log lines that are stored with an attempt."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime


@dataclass(frozen=True, slots=True, kw_only=True)
class LogLine:
    """One record that a handler logged, as returned by `Runs.logs`.

    Attributes:
        attempt: The attempt number, starting at 1.
        at: The time of the record in UTC, according to the worker's clock.
        level: The level name, such as `"INFO"`.
        logger: The logger name. It is `"actorjobs.job"` for `ctx.log`.
        message: The redacted message, followed by any extra fields as `name=value` and
            by any traceback.
    """

    attempt: int
    at: datetime
    level: str
    logger: str
    message: str
