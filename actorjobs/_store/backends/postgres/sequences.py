"""Detection of sequences that would generate IDs that are already in use.

This can happen after logical replication, for example.

Random IDs would avoid the problem, but the IDs are needed to order run histories and
the audit log.
"""

from __future__ import annotations

from typing import Final

from sqlalchemy import Connection, text

from actorjobs._store.schema.columns import Serial
from actorjobs._store.schema.tables import metadata

SERIAL_TABLES: Final = tuple(
    name for name, table in metadata.tables.items() if any(isinstance(column.type, Serial) for column in table.columns)
)
REPAIR_SQL: Final = " ".join(
    f"SELECT setval(pg_get_serial_sequence('{table}', 'id'), max(id)) FROM {table};" for table in SERIAL_TABLES
)

_PRIVILEGES = text("""
SELECT name, has_sequence_privilege(name, 'SELECT'), has_sequence_privilege(name, 'USAGE')
FROM pg_get_serial_sequence(:table, 'id') AS name""")


def find_stale_sequences(connection: Connection) -> list[str]:
    """Return the readable sequences whose next value is not above their table's IDs."""
    stale: list[str] = []
    for table in SERIAL_TABLES:
        name, can_select, can_use = connection.execute(_PRIVILEGES, {"table": table}).one()
        if not (can_select or can_use):
            continue
        # The table is read first, so that a concurrent insert cannot appear ahead of the sequence.
        highest = connection.scalar(text(f"SELECT max(id) FROM {table}"))
        if can_select:
            last = connection.scalar(text(f"SELECT last_value - (NOT is_called)::int FROM {name}"))
        else:  # This function returns NULL until the sequence is first used.
            last = connection.scalar(text("SELECT pg_sequence_last_value(to_regclass(:name))"), {"name": name})
        if (highest or 0) > (last or 0):
            stale.append(name)
    return stale
