"""Reject servers and proxies that would break the store's guarantees, and describe replication."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import closing
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.exc import DBAPIError

from actorjobs._store.backends.mysql.errors import ERRORS
from actorjobs._store.sql.diagnostics import (
    ASYNCHRONOUS_LOSS,
    NO_LOSS,
    NO_STANDBY,
    ON_STANDBY,
    Replication,
    UnsupportedTopology,
    reject_engine,
    reject_splitting,
)

logger = logging.getLogger("actorjobs.runtime")

_UNSUPPORTED = ("TiDB", "Vitess", "OceanBase", "seekdb")
# Unlike a SELECT, SHOW omits the variables that a server does not have.
_SETTINGS = """SHOW GLOBAL VARIABLES WHERE Variable_name IN ('server_id', 'read_only', 'log_bin', 'wsrep_on',
  'wsrep_provider', 'group_replication_group_name', 'group_replication_single_primary_mode',
  'group_replication_consistency') OR LEFT(Variable_name, 13) = 'rpl_semi_sync'"""
_STATUS = "SHOW GLOBAL STATUS WHERE LEFT(Variable_name, 13) = 'Rpl_semi_sync'"
_SERVER = "SELECT @@server_id, @@read_only, CONCAT(VERSION(), ' ', @@version_comment)"
_ONE_WRITE_NODE = "Connect every client and worker to the same node, because Galera does not replicate locks."
_UNLIMITED_TIMEOUT_MS = 2**32 - 1
"""MySQL's longest wait for a semisynchronous replica, which is 49 days."""


def check_topology(dbapi_connection: Any) -> None:
    """Check the server behind a connection in autocommit mode, and warn about Galera.

    A direct connection to a replica passes, because the replica may be promoted.

    Raises:
        InvalidOption: The engine is unsupported, the cluster has several primaries, or a
            proxy sends reads to a replica.
    """

    def fetch(sql: str) -> Any:
        with closing(dbapi_connection.cursor()) as cursor:
            cursor.execute(sql)
            return cursor.fetchall()

    [(reader_id, read_only, version)] = fetch(_SERVER)
    for name in _UNSUPPORTED:
        if name.lower() in version.lower():
            reject_engine(name)
    settings: dict[str, str] = dict(fetch(_SETTINGS))
    if _is_in_group(settings) and settings["group_replication_single_primary_mode"] == "OFF":
        raise UnsupportedTopology(
            "Expected one write node, got Group Replication in multi-primary mode, which does not replicate locks. "
            "Run SELECT group_replication_switch_to_single_primary_mode(), and connect to the primary."
        )
    if read_only not in (0, "OFF") or str(reader_id) != settings["server_id"] or _is_galera(settings):
        fetch("BEGIN")
        [(writer_id,)] = fetch("SELECT @@server_id FOR UPDATE")
        fetch("ROLLBACK")
        if writer_id != reader_id:
            reject_splitting()
    if _is_galera(settings):
        logger.warning("The store is a Galera cluster, on which only one write node is supported. %s", _ONE_WRITE_NODE)


def _is_galera(settings: Mapping[str, str]) -> bool:
    return settings.get("wsrep_on") != "OFF" and settings.get("wsrep_provider", "") not in ("", "none")


def _is_in_group(settings: Mapping[str, str]) -> bool:
    return bool(settings.get("group_replication_group_name"))


def read_replication(connection: Connection) -> Replication:
    """Describe the server's replication, using no privilege."""
    rows = [row for query in (_SETTINGS, _STATUS) for row in connection.exec_driver_sql(query)]
    settings = {name.lower().replace("_master_", "_source_"): value for name, value in rows}
    if settings["read_only"] != "OFF":
        return ON_STANDBY
    if _is_galera(settings):
        return Replication("Galera, on which only one write node is supported", NO_LOSS, _ONE_WRITE_NODE)
    if _is_in_group(settings):
        if settings["group_replication_consistency"] == "EVENTUAL":
            advice = "Set group_replication_consistency = BEFORE_ON_PRIMARY_FAILOVER to prevent stale reads."
            return Replication("single-primary Group Replication with eventual consistency", NO_LOSS, advice)
        return Replication("single-primary Group Replication", NO_LOSS)
    if settings.get("rpl_semi_sync_source_enabled") == "ON":
        prefix = "rpl_semi_sync_source_" if any("_source_" in name for name, _ in rows) else "rpl_semi_sync_master_"
        return _describe_semisync(
            {name.removeprefix("rpl_semi_sync_source_"): settings[name] for name in settings}, prefix
        )
    if settings["log_bin"] == "OFF":
        return NO_STANDBY
    if _has_replica(connection):
        return Replication("asynchronous", ASYNCHRONOUS_LOSS, "Turn on semisynchronous replication.")
    return Replication("no replica is visible to this user, and any replica is asynchronous", ASYNCHRONOUS_LOSS)


def _has_replica(connection: Connection) -> bool:
    """Look for a replica, which MySQL shows only to users with the PROCESS privilege."""
    # The table in `information_schema` fails while any session runs a statement with a binary ID.
    threads = "SELECT count(*) FROM performance_schema.processlist WHERE LEFT(command, 11) = 'Binlog Dump'"
    status = connection.exec_driver_sql("SHOW GLOBAL STATUS LIKE 'Slaves_connected'").first()
    try:
        return bool(int(status[1]) if status else connection.exec_driver_sql(threads).scalar())
    except DBAPIError as error:  # Before MySQL 8.0.22, the table is missing or access to it is denied.
        if ERRORS.code(error) not in (*ERRORS.schema_mismatch, *ERRORS.permission_denied):
            raise
        return False


def _describe_semisync(settings: Mapping[str, str], prefix: str) -> Replication:
    changes: list[str] = []
    if settings["wait_point"] != "AFTER_SYNC":  # A retry could find a row that no replica has.
        changes.append(f"{prefix}wait_point = AFTER_SYNC")
    if int(settings["timeout"]) < _UNLIMITED_TIMEOUT_MS:
        changes.append(f"{prefix}timeout = {_UNLIMITED_TIMEOUT_MS}")
    changes += [f"{prefix}{name} = ON" for name in ("wait_no_slave", "wait_no_replica") if settings.get(name) == "OFF"]
    advice = f"Set {' and '.join(changes)}." if changes else ""
    if settings["status"] != "ON":
        return Replication(
            "semisynchronous, but currently asynchronous", ASYNCHRONOUS_LOSS, f"Check the replicas. {advice}".strip()
        )
    if changes:
        return Replication("semisynchronous, but not for every write", ASYNCHRONOUS_LOSS, advice)
    if settings["clients"] == "0":
        return Replication(
            "semisynchronous, but no replica is connected, so writes wait", NO_LOSS, "Check the replicas."
        )
    return Replication("semisynchronous", NO_LOSS)
