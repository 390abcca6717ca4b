"""The description of a supported database."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from sqlalchemy import Connection
from sqlalchemy.engine import URL, make_url

from actorjobs._store.schema.columns import SchemaAdapter
from actorjobs._store.sql.database import Database, redact_url
from actorjobs._store.sql.diagnostics import FileInfo, ServerInfo
from actorjobs._store.sql.dialect import Dialect
from actorjobs._store.sql.error_codes import ErrorCodes
from actorjobs._support.clock import Clock


class OpenDatabase(Protocol):
    def __call__(self, url: URL, clock: Clock, /, *, inline: bool) -> Database:
        """Create the database. With `inline`, it may block the calling thread."""
        ...


async def _no_facts(_database: Database) -> None:
    return None


@dataclass(frozen=True, kw_only=True)
class Backend:
    """Everything that is specific to one database.

    Each directory of `backends/` exports one as `BACKEND`. All backends are loaded in
    every process, so they import their driver and dialect only inside functions.
    """

    schemes: tuple[str, ...]
    """URL schemes, including every name that SQLAlchemy has for the dialect."""
    example_url: str
    """Shown when a URL is invalid."""
    extra: str = ""
    """The extra of this package that installs the driver, if it needs one."""

    open_database: OpenDatabase
    create_dialect: Callable[[Clock], Dialect]
    schema: SchemaAdapter
    errors: ErrorCodes

    parse_url: Callable[[str], URL] = make_url
    database_path: Callable[[URL], str | None] = lambda _url: None
    """Returns the path of the database file, if there is one."""
    is_in_memory: Callable[[URL], bool] = lambda _url: False

    external_drivers: Mapping[str, str]
    """The synchronous drivers that an application's own connections may use, as a
    mapping from the module name to SQLAlchemy's driver name."""
    external_options: Mapping[str, object] = field(default_factory=dict[str, object])
    """Arguments of `create_engine` for an application's own connections."""
    external_notify: Callable[[Connection, str, float], None] | None = None
    """Announces a number of new runs in a topic on an application's own connection."""

    busy_connections: Callable[[URL], int] = lambda _url: 0
    """Returns the number of server connections that a busy worker holds."""
    read_file_info: Callable[[Database], Awaitable[FileInfo | None]] = _no_facts
    read_server_info: Callable[[Database], Awaitable[ServerInfo | None]] = _no_facts

    def redact_url(self, url: URL) -> str:
        """Render a URL of this database for display."""
        return redact_url(url, self.database_path(url))
