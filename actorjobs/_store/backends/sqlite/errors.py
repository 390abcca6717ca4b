"""Classification of SQLite errors."""

from __future__ import annotations

import re
from typing import Any

from actorjobs._store.sql.error_codes import Code, ErrorCodes

_LOCK_CODES = (5, 6)
"""`SQLITE_BUSY` and `SQLITE_LOCKED`. Loading a backend must not import its driver."""
_SCHEMA_MISMATCH = re.compile(r"no such (table|column|index): |table \S+ has no column named ")


def is_lock_error(error: BaseException | None) -> bool:
    """Return `True` if another connection has locked the database or its `-turn` file."""
    primary_code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    return isinstance(error, BlockingIOError) or primary_code in _LOCK_CODES


def _read_code(error: Any) -> Code:
    # SQLite reports schema errors with its generic error code, so match the message.
    return "schema mismatch" if _SCHEMA_MISMATCH.match(str(error)) else None


ERRORS = ErrorCodes(read_code=_read_code, schema_mismatch={"schema mismatch"})
