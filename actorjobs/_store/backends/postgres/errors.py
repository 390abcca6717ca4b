"""The SQLSTATE codes of PostgreSQL."""

from __future__ import annotations

from typing import Any

from actorjobs._store.sql.error_codes import Code, ErrorCodes


def _read_code(error: Any) -> Code:
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)  # psycopg2 has only `pgcode`


ERRORS = ErrorCodes(
    read_code=_read_code,
    retryable={"40001", "40P01"},  # serialization failure, deadlock
    lock_timeout={"55P03"},
    brief_lock_timeout={"55P03"},
    permission_denied={"42501"},
    login_rejected={"28P01"},
    client_rejected={"28000"},
    unknown_database={"3D000"},
    too_many_connections={"53300"},
    # undefined table, column or operator, datatype mismatch, no index for ON CONFLICT
    schema_mismatch={"42P01", "42703", "42883", "42804", "42P10"},
)
