"""Derive store URLs and store connections from Django's databases."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any

from django.db import OperationalError, connections, transaction

from actorjobs._store.backends.external import ExternalDatabase
from actorjobs._store.sql.database import aborted_error
from actorjobs._support.url_source import UrlSource
from actorjobs.integrations.django._server_url import build_server_url

PSYCOPG_POOL_SIZE = 4


def database_url(alias: str) -> str:
    """Return the store URL for a Django database, with its current credentials.

    This can block, because a backend may request a token.

    Raises:
        InvalidOption: The database has an option that the URL would not carry over.
    """
    connection = connections[alias]
    if connection.vendor == "sqlite":
        return f"sqlite:///{connection.settings_dict['NAME']}"
    return build_server_url(connection)


def default_store(alias: str) -> str | UrlSource:
    """Return the `store_url` setting for a Django database, without blocking."""
    connection = connections[alias]
    if connection.vendor == "sqlite":
        return database_url(alias)
    return _get_source(alias, connection.settings_dict["NAME"])


@cache
def _get_source(alias: str, _name: str) -> UrlSource:
    """Return one source per database name, because tests switch to another database."""
    return UrlSource("store", partial(database_url, alias), f"the backend of DATABASES[{alias!r}]")


def find_pool_size(alias: str) -> int | None:
    """Return the maximum size of a database's psycopg pool, or `None` if it has no pool."""
    connection = connections[alias]
    pool = connection.settings_dict["OPTIONS"].get("pool")
    if connection.vendor != "postgresql" or not pool:
        return None
    options: dict[str, int] = {} if pool is True else pool  # Creating the pool could block on a token request.
    return options.get("max_size") or options.get("min_size", PSYCOPG_POOL_SIZE)


def external_database(alias: str) -> ExternalDatabase:
    """Return a store database that uses Django's connections."""
    connection: Any = connections[alias]
    return ExternalDatabase(
        connection.vendor,
        connection.Database.__name__.partition(".")[0],
        str(connection.settings_dict["NAME"]),
        partial(_get_driver_connection, alias),
        partial(transaction.atomic, using=alias),
        partial(_renew, alias),
        partial(_after_commit, alias),
        partial(_guard_commit, alias),
        OperationalError,
    )


def _after_commit(alias: str, call: Callable[[], object]) -> None:
    """Call a function after the transaction commits.

    Django has no commit hook when autocommit is off. Workers then find the run by
    polling.
    """
    with suppress(transaction.TransactionManagementError):
        transaction.on_commit(call, using=alias)


def _guard_commit(alias: str, is_aborted: Callable[[Any], bool]) -> None:
    """Make this thread's next commit fail if its transaction is still aborted by then.

    PostgreSQL would roll back instead and report no error, so Django would run the
    `on_commit` callbacks. `set_rollback` would not help, because `atomic` then rolls back
    silently. Django has no hook before a commit, so the method is wrapped for one call.
    """
    connection: Any = connections[alias]
    if connection.connection is None or not is_aborted(connection.connection):
        return

    def commit() -> None:
        connection.validate_no_atomic_block()
        del connection.commit
        if connection.connection is not None and is_aborted(connection.connection):
            connection.rollback()
            raise aborted_error()
        connection.commit()

    connection.commit = commit


def _renew(alias: str) -> bool:
    """Discard this thread's connection if it is broken.

    Returns:
        `False` if a transaction is open, in which case the connection is kept.
    """
    connection = connections[alias]
    connection.errors_occurred = True
    if connection.in_atomic_block or (connection.connection is not None and not connection.autocommit):
        return False
    connection.close_if_unusable_or_obsolete()
    return True


def _get_driver_connection(alias: str) -> Any:
    """Return this thread's driver connection, opening it if necessary."""
    connections[alias].close_if_health_check_failed()
    connections[alias].ensure_connection()
    return connections[alias].connection
