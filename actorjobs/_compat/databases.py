"""The internals of SQLAlchemy, asyncpg, and asyncmy.

SQLAlchemy has no option to skip a dialect's startup queries, so the mixins override the
private methods that send them. If a method is renamed, its query is sent again, which
costs only a round trip.
"""

from __future__ import annotations

from typing import Any


def get_transport(driver_connection: Any) -> Any:
    """Return a connection's asyncio transport. Neither driver exposes its socket."""
    return driver_connection._transport


class PostgresStartupMixin:
    """Overrides that use the values that the server reports when a session starts."""

    def _get_default_schema_name(self, connection: Any) -> Any:
        return None  # Tables are found through the search path.

    def _get_server_version_info(self, connection: Any) -> Any:
        version = connection.connection.driver_connection.get_server_version()
        return version.major, version.micro

    def _set_backslash_escapes(self, connection: Any) -> None:
        settings = connection.connection.driver_connection.get_settings()
        self._backslash_escapes = getattr(settings, "standard_conforming_strings", "on") == "off"


class MySQLStartupMixin:
    """An override that takes the schema's name from the URL."""

    def _get_default_schema_name(self, connection: Any) -> Any:
        return connection.engine.url.database
