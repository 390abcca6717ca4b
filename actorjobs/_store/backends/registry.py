"""The supported databases, and the functions that select one by URL."""

from __future__ import annotations

import re
from collections.abc import Sequence

from sqlalchemy.engine import URL, make_url
from sqlalchemy.exc import ArgumentError

from actorjobs._store.backends import mysql, postgres, sqlite
from actorjobs._store.schema.columns import ADAPTERS
from actorjobs._store.sql.backend import Backend
from actorjobs._store.sql.credentials import CredentialSource
from actorjobs._store.sql.database import Database
from actorjobs._store.sql.dialect import Dialect
from actorjobs._store.sql.migrate import migration_script
from actorjobs._support.clock import Clock
from actorjobs._support.url_source import get_source
from actorjobs.errors import InvalidOption

BACKENDS = (
    sqlite.BACKEND,
    postgres.BACKEND,
    mysql.BACKEND,
)

BY_SCHEME = {scheme: backend for backend in BACKENDS for scheme in backend.schemes}
ADAPTERS.update({scheme: backend.schema for scheme, backend in BY_SCHEME.items()})


def get_backend(url: URL) -> Backend:
    """Return the backend for a URL.

    Raises:
        InvalidOption: No backend supports the URL's scheme.
    """
    scheme = url.get_backend_name()
    if scheme not in BY_SCHEME:
        prefixes = [re.sub(r"(:/+).*", r"\1", backend.example_url) for backend in BACKENDS]
        raise InvalidOption(f"Unsupported database URL scheme {scheme!r}. Expected {_join_choices(prefixes)}.")
    return BY_SCHEME[scheme]


def parse_url(text: str) -> URL:
    """Parse and validate the URL of a store.

    Raises:
        InvalidOption: The URL is invalid. The message never includes the password.
    """
    text = text.strip()
    backend = BY_SCHEME.get(text.partition(":")[0].partition("+")[0])
    try:
        url = make_url(text) if backend is None else backend.parse_url(text)
    except (ArgumentError, ValueError):
        examples = _join_choices([backend.example_url for backend in BACKENDS])
        raise InvalidOption(f"Invalid database URL. Expected a URL such as {examples}.") from None
    if text.partition("?")[0].count("@") > 1:
        # Otherwise, part of the password could be parsed as the host and then
        # displayed.
        raise InvalidOption(
            "The database URL contains more than one '@'. In the password, write '@' as %40 and '/' as %2F."
        )
    if url.port is not None and not 0 < url.port < 65536:
        raise InvalidOption(f"The port in the database URL must be between 1 and 65535, got {url.port}.")
    get_backend(url)  # Raises if the scheme is unsupported.
    return url


def _join_choices(choices: Sequence[str]) -> str:
    return f"{', '.join(choices[:-1])} or {choices[-1]}"


async def open_database(url: str, clock: Clock, *, inline: bool = False, path: str | None = None) -> Database:
    """Create the `Database` for a URL.

    With `inline`, its transactions may block the calling thread. `path` replaces the URL's file.
    """
    parsed = parse_url(url).set(database=path)
    backend = get_backend(parsed)
    source = get_source(url)
    credentials = None if source is None else CredentialSource(source, parse_url)
    try:
        return backend.open_database(parsed, clock, inline=inline, credentials=credentials)
    except ModuleNotFoundError as error:
        if not backend.extra:
            raise
        raise InvalidOption(
            f"{parsed.drivername}:// requires the {error.name} package. Install actorjobs[{backend.extra}]."
        ) from None


def get_dialect(url: URL, clock: Clock) -> Dialect:
    return get_backend(url).create_dialect(clock)


def redact_store_url(url: str) -> str:
    """Render a URL without its password, and with the absolute path of its file."""
    parsed = parse_url(url)
    return get_backend(parsed).redact_url(parsed)


def is_in_memory(url: str) -> bool:
    parsed = parse_url(url)
    return get_backend(parsed).is_in_memory(parsed)


def database_path(url: URL) -> str | None:
    """Return the path of the database file, or `None` if the database is not a file."""
    return get_backend(url).database_path(url)


def upgrade_sql(url: str) -> str:
    """Return the SQL of all migrations without connecting to the database."""
    # Only the scheme matters, and a password must not end up in Alembic's configuration.
    return migration_script(parse_url(url).get_backend_name())
