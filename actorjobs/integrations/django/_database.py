"""Django's databases as addresses, and as a store on Django's own connections."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import quote, urlencode

from django.db import connections, transaction

from actorjobs._store.backends.external import ExternalDatabase
from actorjobs.errors import InvalidOption

NOT_IN_ADDRESSES = frozenset(
    {
        *("options", "service", "passfile", "sslcert", "sslkey", "sslrootcert"),
        *("ssl", "ssl_mode", "unix_socket", "read_default_file"),
    }
)
"""Options of PostgreSQL and MySQL that decide where a connection leads, and who can read it."""


def database_url(alias: str) -> str:
    """The address at which a worker finds the database: see `ACTORJOBS_STORE_URL`. `InvalidOption` if its options lead
    to another place than the address."""
    connection = connections[alias]
    found = connection.settings_dict
    name = str(found["NAME"])
    if connection.vendor == "sqlite":
        return f"sqlite:///{name}"
    given = {key: value for key, value in found["OPTIONS"].items() if value is not None}  # None means unset
    if lost := sorted(given.keys() & NOT_IN_ADDRESSES):
        raise InvalidOption(
            f"DATABASES[{alias!r}] has the option {lost[0]!r}, which a worker's own connections do not know: tell them "
            'with ACTORJOBS = {"store": "' + connection.vendor + '://..."}'
        )
    user, password, host = (quote(str(found[key] or ""), safe="") for key in ("USER", "PASSWORD", "HOST"))
    options = {key: value for key, value in given.items() if key == "sslmode"}
    if host.startswith("%2F"):  # the folder of a socket
        options["host"], host = str(found["HOST"]), ""
    port = f":{found['PORT']}" if found["PORT"] else ""
    query = f"?{urlencode(options)}" if options else ""
    return f"{connection.vendor}://{user}:{password}@{host}{port}/{quote(name, safe='')}{query}"


def external_database(alias: str) -> ExternalDatabase:
    """A store's database on the connections that Django has open."""
    connection: Any = connections[alias]
    return ExternalDatabase(
        connection.vendor,
        connection.Database.__name__.partition(".")[0],
        str(connection.settings_dict["NAME"]),
        partial(_opened, alias),
        partial(transaction.atomic, using=alias),
        partial(_renew, alias),
        partial(_after_commit, alias),
    )


def _after_commit(alias: str, call: Callable[[], object]) -> None:
    """With autocommit off, Django does not tell of a commit. Then workers find the run by polling."""
    with suppress(transaction.TransactionManagementError):
        transaction.on_commit(call, using=alias)


def _renew(alias: str) -> bool:
    """Replace the connection of this thread if it is lost. False if a transaction is open on it."""
    connection = connections[alias]
    connection.errors_occurred = True
    if connection.in_atomic_block:
        return False
    connection.close_if_unusable_or_obsolete()
    return True


def _opened(alias: str) -> Any:
    """The driver's connection of this thread."""
    connections[alias].close_if_health_check_failed()
    connections[alias].ensure_connection()
    return connections[alias].connection
