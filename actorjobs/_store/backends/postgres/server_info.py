"""Diagnostics of a PostgreSQL server."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from sqlalchemy import Connection, text
from sqlalchemy.engine import URL

from actorjobs._store.backends.postgres.sequences import REPAIR_SQL, find_stale_sequences
from actorjobs._store.backends.postgres.topology import read_replication
from actorjobs._store.sql.database import Database
from actorjobs._store.sql.diagnostics import Blockers, OldTransaction, ServerInfo, inspect_server
from actorjobs._store.sql.pooled import baseline_connections
from actorjobs.errors import StorePermissionDenied

TRANSACTION_XID_AGE_THRESHOLD: Final = 10_000
"""The transaction ID (XID) age at which an open transaction is reported.

A younger transaction retains few dead rows.
"""
SLOT_XID_AGE_THRESHOLD: Final = 1_000_000
"""The transaction ID (XID) age at which a replication slot is reported.

PostgreSQL does not report how long a slot has retained rows. At 1,000 transactions per
second, this threshold is about 15 minutes.
"""

# An unprivileged user cannot see the type or timestamps of other users' sessions.
_CONNECTIONS = text("""
SELECT current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
    - coalesce(current_setting('reserved_connections', true), '0')::int,
  (SELECT count(*) FROM pg_stat_activity
    WHERE datid IS NOT NULL AND coalesce(backend_type, 'client backend') = 'client backend')
""")

# A vacuum retains no dead rows, however long it takes. A transaction affects only its
# own database, but a replication slot affects all databases.
_TRANSACTIONS = text("""
SELECT what, seconds::float8, remedy FROM (
  SELECT format('process %s (%s, %s)', pid, coalesce(nullif(application_name, ''), 'unnamed'), state) AS what,
    extract(epoch FROM clock_timestamp() - xact_start) AS seconds,
    format('SELECT pg_terminate_backend(%s)', pid) AS remedy,
    greatest(age(backend_xid), age(backend_xmin)) AS xid_age, CAST(:transaction_age AS int) AS threshold
  FROM pg_stat_activity
  WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()
    AND xact_start IS NOT NULL AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
  UNION ALL
  SELECT format('prepared transaction %s', gid), extract(epoch FROM clock_timestamp() - prepared),
    format('ROLLBACK PREPARED %L', gid), age(transaction), CAST(:transaction_age AS int)
  FROM pg_prepared_xacts WHERE database = current_database()
  UNION ALL
  SELECT format('replication slot %s (%s)', slot_name, CASE WHEN active THEN 'in use' ELSE 'not in use' END), NULL,
    format('SELECT pg_drop_replication_slot(%L)', slot_name), age(xmin), CAST(:slot_age AS int)
  FROM pg_replication_slots
) AS found
WHERE xid_age >= threshold ORDER BY xid_age DESC, seconds DESC
""")

# Workers skip locked keys and schedules, so those locks may have no visible waiter.
# A transaction that is itself waiting is not the cause.
_HOLDERS = text("""
SELECT format('process %s (%s, %s)', pid, coalesce(nullif(application_name, ''), 'unnamed'), state),
  extract(epoch FROM clock_timestamp() - xact_start)::float8, format('SELECT pg_terminate_backend(%s)', pid)
FROM pg_stat_activity
WHERE datname = current_database() AND backend_type = 'client backend' AND wait_event_type IS DISTINCT FROM 'Lock'
  AND xact_start <= clock_timestamp() - CAST(:seconds AS int) * interval '1 second' AND pid IN (
    SELECT held.pid FROM pg_locks held JOIN pg_class locked ON locked.oid = held.relation
    WHERE starts_with(relname, 'actorjobs_') AND pg_table_is_visible(locked.oid) AND (
      (relname IN ('actorjobs_limit_keys', 'actorjobs_schedules') AND mode <> 'AccessShareLock')
      OR held.pid IN (SELECT unnest(pg_blocking_pids(waiting.pid)) FROM pg_locks waiting WHERE NOT waiting.granted)))
ORDER BY xact_start
""")

_EXPOSED_TABLES = text("""
SELECT format('%s.%I', relnamespace::regnamespace, relname) FROM pg_class stored
JOIN pg_roles anon ON rolname = 'anon'
WHERE starts_with(relname, 'actorjobs_') AND relkind = 'r' AND pg_table_is_visible(stored.oid) AND NOT relrowsecurity
  AND has_schema_privilege(anon.oid, relnamespace, 'USAGE') AND has_any_column_privilege(anon.oid, stored.oid, 'SELECT')
ORDER BY relname
""")


def busy_connections(url: URL) -> int:
    """Return the number of server connections that a busy worker holds."""
    # With `listen`, the URL points to PgBouncer and only the listener connects directly.
    return 1 if "listen" in url.query else baseline_connections(url)


async def read_server_info(database: Database) -> ServerInfo:
    info = await inspect_server(database, _read_connections, _read_blockers, read_replication)
    exposed = await database.read(lambda connection: connection.scalars(_EXPOSED_TABLES).all())
    info = replace(info, exposed_tables=exposed)
    try:
        stale = await database.read(find_stale_sequences)
    except StorePermissionDenied:  # This user cannot read one of the tables.
        return info
    return replace(info, stale_sequences=stale, sequence_repair=REPAIR_SQL)


def _read_connections(connection: Connection) -> tuple[str, int, int]:
    limit, count = connection.execute(_CONNECTIONS).one()
    return "PostgreSQL", limit, count


def _read_blockers(connection: Connection, locked_seconds: int) -> Blockers:
    ages = {"transaction_age": TRANSACTION_XID_AGE_THRESHOLD, "slot_age": SLOT_XID_AGE_THRESHOLD}
    old_transactions = map(OldTransaction._make, connection.execute(_TRANSACTIONS, ages))
    lock_holders = map(OldTransaction._make, connection.execute(_HOLDERS, {"seconds": locked_seconds}))
    return list(old_transactions), list(lock_holders)
