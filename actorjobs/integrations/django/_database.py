"""Derive store URLs and store connections from Django's databases."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from urllib.parse import quote, urlencode

from django.db import OperationalError, connections, transaction

from actorjobs._store.backends.external import ExternalDatabase
from actorjobs._store.sql.database import aborted_error
from actorjobs.errors import InvalidOption

URL_OPTIONS = frozenset(
    {
        *("sslmode", "sslrootcert", "sslcert", "sslkey", "sslpassword", "sslcrl", "sslnegotiation", "channel_binding"),
        *("connect_timeout", "options", "target_session_attrs", "ssl_mode", "ssl_ca", "ssl_cert", "ssl_key"),
    }
)
"""The PostgreSQL and MySQL options that a store URL accepts under the same name."""
CONNECTION_OPTIONS = ("ssl", "gss", "require", "service", "passfile", "hostaddr", "unix_socket", "read_default_file")
"""The prefixes of the options that affect a connection's target or security."""


def database_url(alias: str) -> str:
    """Return the store URL for a Django database, in the form of `ACTORJOBS_STORE_URL`.

    Raises:
        InvalidOption: The database has an option that the URL would not carry over.
    """
    connection = connections[alias]
    config = connection.settings_dict
    name = str(config["NAME"])
    if connection.vendor == "sqlite":
        return f"sqlite:///{name}"
    # `None` means unset.
    driver_options = {key: value for key, value in config["OPTIONS"].items() if value is not None}
    if driver_options.get("gssencmode") in ("disable", "prefer"):  # Neither asks for something that asyncpg lacks.
        del driver_options["gssencmode"]
    if isinstance(driver_options.get("ssl"), dict) and driver_options["ssl"]:  # MySQL's {"ca": ..., "cert": ...}
        files: dict[str, Any] = driver_options.pop("ssl")
        driver_options |= {f"ssl_{key}": value for key, value in files.items() if value is not None}
    if unsupported := sorted(key for key in driver_options.keys() - URL_OPTIONS if key.startswith(CONNECTION_OPTIONS)):
        raise InvalidOption(
            f"DATABASES[{alias!r}] has the option {unsupported[0]!r}, which a worker's connections would ignore. "
            'Set the store URL explicitly with ACTORJOBS = {"store": "' + connection.vendor + '://..."}.'
        )
    user, password, host = (quote(str(config[key] or ""), safe="") for key in ("USER", "PASSWORD", "HOST"))
    options = {key: value for key, value in driver_options.items() if key in URL_OPTIONS}
    if host.startswith("%2F"):  # The host is the directory of a Unix socket.
        options["host"] = str(config["HOST"])
        host = ""
    port = f":{config['PORT']}" if config["PORT"] else ""
    query = f"?{urlencode(options)}" if options else ""
    return f"{connection.vendor}://{user}:{password}@{host}{port}/{quote(name, safe='')}{query}"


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
