"""Diagnostics of a SQLite file."""

from __future__ import annotations

import os
import shutil
from functools import partial
from pathlib import Path
from typing import Any

from sqlalchemy import Connection, text

from actorjobs._store.backends.sqlite.urls import database_path
from actorjobs._store.sql.database import Database
from actorjobs._store.sql.diagnostics import FileInfo
from actorjobs._support.platform import file_system

NETWORK_FILE_SYSTEMS = frozenset(
    {"nfs", "nfs4", "cifs", "smb3", "smbfs", "9p", "fuse.sshfs", "afs", "ceph", "glusterfs"}
)


async def read_file_info(database: Database) -> FileInfo | None:
    """Inspect the database file, or return `None` for an in-memory database."""
    name = database_path(database.url)
    return None if name is None else await database.read(partial(_inspect_file, name=name))


def _inspect_file(connection: Connection, name: str) -> FileInfo:
    import sqlite3  # A process with another database must not load this driver.

    from actorjobs._store.backends.sqlite.checkpoints import has_checkpoint_race, is_shared

    path = Path(name).absolute()
    kind = file_system(path.parent)
    raw: Any = connection.connection.driver_connection
    return FileInfo(
        path=str(path),
        journal_mode=str(connection.execute(text("PRAGMA journal_mode")).scalar()),
        is_durable=int(connection.execute(text("PRAGMA synchronous")).scalar() or 0) >= 2,
        file_system=kind,
        is_on_network=kind in NETWORK_FILE_SYSTEMS,
        size=path.stat().st_size,
        free=shutil.disk_usage(path.parent).free,
        is_writable=os.access(path, os.W_OK) and os.access(path.parent, os.W_OK),
        version_with_race=sqlite3.sqlite_version if has_checkpoint_race(sqlite3.sqlite_version_info) else None,
        is_shared=is_shared(raw),
    )
