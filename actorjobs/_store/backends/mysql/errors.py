"""The error numbers of MySQL and MariaDB."""

from __future__ import annotations

from typing import Any

from actorjobs._store.sql.error_codes import Code, ErrorCodes


def _read_code(error: Any) -> Code:
    arguments: tuple[Any, ...] = getattr(error, "args", ())
    return arguments[0] if arguments and isinstance(arguments[0], int) else None


ERRORS = ErrorCodes(
    read_code=_read_code,
    # 1213 is a deadlock. 1020 is "record has changed since last read", which MariaDB
    # reports instead under `innodb_snapshot_isolation`.
    retryable={1213, 1020},
    lock_timeout={1205, 3572},
    brief_lock_timeout={1205, 1969, 3024},
    permission_denied={1142, 1143, 1227, 1370},
    login_rejected={1045, 1698},
    client_rejected={1130},
    unknown_database={1049},
    database_denied={1044},
    too_many_connections={1040, 1203},
    # An unknown column, table, or index, or a required column without a value.
    schema_mismatch={1054, 1146, 1176, 1364},
    certificate_advice="Check the host name, and set ssl_ca= to your provider's CA file.",
)
