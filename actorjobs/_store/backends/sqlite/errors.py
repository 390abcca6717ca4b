"""Classification of SQLite errors."""

from __future__ import annotations

import re
from typing import Any

from actorjobs._store.sql.error_codes import Code, ErrorCodes

_SCHEMA_MISMATCH = re.compile(r"no such (table|column|index): |table \S+ has no column named ")


def _read_code(error: Any) -> Code:
    # SQLite reports schema errors with its generic error code, so match the message.
    return "schema mismatch" if _SCHEMA_MISMATCH.match(str(error)) else None


ERRORS = ErrorCodes(read_code=_read_code, schema_mismatch={"schema mismatch"})
