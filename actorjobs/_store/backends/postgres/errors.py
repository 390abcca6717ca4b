"""The SQLSTATE codes of PostgreSQL."""

from __future__ import annotations

from typing import Any

from actorjobs._store.backends.postgres.sequences import REPAIR_SQL, SERIAL_TABLES
from actorjobs._store.sql.error_codes import Code, ErrorCodes

_SERIAL_KEYS = {f"{table}_pkey" for table in SERIAL_TABLES}
_UNIQUE_VIOLATION = "23505"
_STALE_STATEMENT = "stale statement"
"""The code for a prepared statement whose result type has changed.

Its SQLSTATE also stands for every unsupported feature, and SQLAlchemy 2.1 drops it.
"""
_STALE_SEQUENCE = "stale sequence"
"""The code for a unique violation on a generated ID, which is not a data error."""


def _read_code(error: Any) -> Code:
    if type(error).__name__ == "InvalidCachedStatementError":  # asyncpg and SQLAlchemy each have such a class.
        return _STALE_STATEMENT  # SQLAlchemy 2.1 omits this error's SQLSTATE.
    code: Code = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)  # psycopg2 has only `pgcode`.
    if code == _UNIQUE_VIOLATION:
        # psycopg has `diag`, and SQLAlchemy chains asyncpg's exception.
        sources = (error, getattr(error, "diag", None), error.__cause__)
        if any(getattr(source, "constraint_name", None) in _SERIAL_KEYS for source in sources):
            return _STALE_SEQUENCE
    return code


ERRORS = ErrorCodes(
    read_code=_read_code,
    retryable={"40001", "40P01"},  # A serialization failure or a deadlock.
    stale_statement={_STALE_STATEMENT},
    lock_timeout={"55P03"},
    brief_lock_timeout={"55P03"},
    permission_denied={"42501"},
    login_rejected={"28P01"},
    client_rejected={"28000"},
    unknown_database={"3D000"},
    too_many_connections={"53300"},
    # An undefined table, column, or operator, a type mismatch, or no index for ON
    # CONFLICT.
    schema_mismatch={"42P01", "42703", "42883", "42804", "42P10"},
    stale_sequence={_STALE_SEQUENCE: REPAIR_SQL},
    certificate_advice=(
        "Check the host name, and set sslrootcert= to your provider's CA file. Because asyncpg has no channel "
        "binding, channel_binding=require also verifies the certificate."
    ),
)
