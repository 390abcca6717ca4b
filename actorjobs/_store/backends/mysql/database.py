"""Connections to MariaDB and MySQL through asyncmy.

These servers cannot notify clients of commits, so workers find new runs by polling once
per second.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from importlib import import_module
from inspect import signature
from typing import Any, NoReturn, TypeVar

from sqlalchemy import Connection, Engine, create_engine, event
from sqlalchemy.dialects import registry
from sqlalchemy.dialects.mysql.asyncmy import MySQLDialect_asyncmy
from sqlalchemy.engine import URL
from sqlalchemy.exc import DBAPIError, DisconnectionError

from actorjobs._compat.databases import MySQLStartupMixin, get_transport
from actorjobs._store.backends.mysql.dialect import LOCK_WAIT_SECONDS, STRICT
from actorjobs._store.backends.mysql.errors import ERRORS
from actorjobs._store.backends.mysql.inserts import MAY_RESTART, KeyTaken
from actorjobs._store.backends.mysql.tls import pop_ssl_context
from actorjobs._store.backends.mysql.topology import check_topology
from actorjobs._store.backends.mysql.urls import OPTIONS
from actorjobs._store.backends.url_options import check_no_other_options, pop_choice, pop_connect_timeout, read_options
from actorjobs._store.sql.credentials import CredentialSource
from actorjobs._store.sql.database import STALL_SECONDS, WriteKind
from actorjobs._store.sql.pooled import (
    IDLE_TRANSACTION_SECONDS,
    PooledDatabase,
    pool_options,
    set_tcp_timeouts,
)
from actorjobs._support.url_options import describe_option
from actorjobs.errors import InvalidOption

T = TypeVar("T")

TRANSACTION_TIMEOUT_SECONDS = 30.0
MAX_RESTARTS = 5
"""The number of times that a transaction restarts after `KeyTaken`, before it risks a deadlock instead."""
_DATA_ERROR_CODES = frozenset({1118, 1406, 3140, 3141, 4025})
"""The codes for an oversized row or value, invalid JSON, and a failed constraint.

Most other data errors have their own exception class.
"""

_SESSION = f"SET SESSION sql_mode = '{STRICT}', time_zone = '+00:00', innodb_lock_wait_timeout = {LOCK_WAIT_SECONDS}"
_STORE_SESSION = _SESSION + ", NAMES utf8mb4 /*M! , idle_transaction_timeout = {0} */ /*!80000 , wait_timeout = {0} */"
"""The session settings for the store's own connections.

The first executable comment applies to MariaDB. The second applies to MySQL, whose
timeout covers all idle connections rather than only idle transactions.
"""


def _wrap_bytes(parameters: Sequence[object]) -> tuple[object, ...]:
    """Route bytes to `_encode_bytes`, because asyncmy ignores an encoder for `bytes` itself."""
    return tuple([memoryview(value) if type(value) is bytes else value for value in parameters])


def _encode_bytes(value: memoryview, _encoders: object) -> str:
    """Return a hexadecimal literal.

    While a statement contains raw bytes, MySQL 9.7 fails everyone's queries on
    `information_schema.processlist` and `innodb_trx`, which monitoring tools rely on.
    """
    return f"_binary X'{value.hex()}'"


class _StoreDialect(MySQLStartupMixin, MySQLDialect_asyncmy):
    """SQLAlchemy's dialect without the round trips that the store does not need."""

    supports_statement_cache = True

    def on_connect(self) -> Any:
        return None  # `_STORE_SESSION` sets the character set.

    def get_default_isolation_level(self, dbapi_conn: Any) -> Any:
        return "READ COMMITTED"

    def do_execute(self, cursor: Any, statement: str, parameters: Any, context: Any = None) -> None:
        cursor.execute(statement, _wrap_bytes(parameters))

    def do_executemany(self, cursor: Any, statement: str, parameters: Any, context: Any = None) -> None:
        super().do_executemany(cursor, statement, list(map(_wrap_bytes, parameters)), context)

    # These two are equivalent to `skip_autocommit_rollback`, which requires SQLAlchemy 2.0.43.
    def do_commit(self, dbapi_connection: Any) -> None:
        if not _is_autocommit(dbapi_connection):
            dbapi_connection.commit()

    def do_rollback(self, dbapi_connection: Any) -> None:
        if not _is_autocommit(dbapi_connection):
            dbapi_connection.rollback()


registry.register("mysql.actorjobs", __name__, _StoreDialect.__name__)


class MysqlDatabase(PooledDatabase):
    """A pool of connections to one database of a MariaDB or MySQL server."""

    errors = ERRORS

    def __init__(self, url: URL, credentials: CredentialSource | None) -> None:
        driver_url, options, pool = _driver_settings(url)
        conversions = import_module("asyncmy.converters").conversions | {memoryview: _encode_bytes}
        store_url = driver_url.set(drivername="mysql+actorjobs")
        session = {
            "init_command": _STORE_SESSION.format(IDLE_TRANSACTION_SECONDS),
            "autocommit": True,
            "conv": conversions,
        }
        # Transactions already end with a commit or rollback, so resetting a returned
        # connection would waste a round trip.
        engine = _create_engine(store_url, options | session, pool | {"pool_reset_on_return": None})
        event.listen(engine, "checkout", _check_idle)
        for_application = partial(_create_engine, driver_url, options, pool | {"isolation_level": "READ COMMITTED"})
        super().__init__(
            url,
            engine,
            for_application=for_application,
            credentials=credentials,
            connect_timeout_seconds=options["connect_timeout"],
            timeout_seconds=TRANSACTION_TIMEOUT_SECONDS,
        )

    def _load_credential_files(self, query: dict[str, Any]) -> dict[str, Any]:
        return {"ssl": pop_ssl_context(query)}

    def _check_topology(self, dbapi_connection: Any, connect: Callable[[], Any]) -> None:
        check_topology(dbapi_connection)

    def _configure(self, dbapi_connection: Any) -> None:
        with closing(dbapi_connection.cursor()) as cursor:
            cursor.execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")

    def is_data_error(self, error: DBAPIError) -> bool:
        return super().is_data_error(error) or ERRORS.code(error) in _DATA_ERROR_CODES

    def _is_closed(self, driver_connection: Any) -> bool:
        transport = get_transport(driver_connection)
        return not driver_connection.connected or transport is None or transport.is_closing()

    async def _run_write(self, work: Callable[[Connection], T], kind: WriteKind, *, throttled: bool = False) -> T:
        connected = partial(self._begin, autocommit=kind is WriteKind.ONE_WRITE)
        has_timeout = kind is not WriteKind.MIGRATION
        run = partial(self._run_transaction, work=work, throttled=throttled, has_timeout=has_timeout)
        for _ in range(MAX_RESTARTS):
            with suppress(KeyTaken):
                return await run(partial(connected, may_restart=True))
        return await run(connected)

    async def read(self, work: Callable[[Connection], T], *, throttled: bool = False) -> T:
        """Run read-only `work` without changing the connection's autocommit mode.

        In either mode, each statement sees the latest commits. An idle worker stays in
        the autocommit mode of its heartbeat, which needs no rollback.
        """
        return await self._run_transaction(self._engine.connect, work, throttled=throttled, has_timeout=True)

    @contextmanager
    def _begin(self, *, autocommit: bool, may_restart: bool = False) -> Generator[Connection]:
        with self._engine.begin() as connection:
            if _is_autocommit(connection.connection) != autocommit:
                connection.exec_driver_sql(f"SET autocommit = {int(autocommit)}")
            connection.info[MAY_RESTART] = may_restart
            yield connection


def _create_engine(driver_url: URL, options: dict[str, Any], engine_options: dict[str, Any]) -> Engine:
    engine = create_engine(driver_url, connect_args=options, **engine_options)
    event.listen(engine, "connect", _on_connect)
    return engine


def _on_connect(connection: Any, _record: object) -> None:
    set_tcp_timeouts(connection.driver_connection)


def _check_idle(_connection: Any, record: Any, _pooled: Any) -> None:
    """Discard a connection that is close to the server's idle timeout."""
    now = time.monotonic()
    if now - record.info.get("used_at", now) > 0.8 * IDLE_TRANSACTION_SECONDS:
        raise DisconnectionError
    record.info["used_at"] = now


def _is_autocommit(pooled: Any) -> bool:
    return bool(pooled.driver_connection.get_autocommit())


def _reject_cleartext(_connection: object) -> NoReturn:
    """Keep the driver from sending a password, such as an RDS IAM token, unencrypted."""
    raise ConnectionError("The server requested a cleartext password, which requires TLS. Set ssl_ca= or ssl=verify.")


def pop_login_options(query: dict[str, Any], *, tls: bool) -> dict[str, bool]:
    """Remove the login options from a URL's query and return the arguments for asyncmy.

    asyncmy 0.2 always allows both kinds of login, whereas 0.3 requires an option for each.
    Without TLS, a password that MySQL has not cached is encrypted with the server's public
    key. With TLS, a server can request a cleartext token, as RDS does.

    Raises:
        InvalidOption: An option is invalid, or asyncmy is too old to disable the login.
    """
    defaults = {"allow_public_key_retrieval": not tls, "enable_cleartext_plugin": tls}
    supported = signature(import_module("asyncmy").connect).parameters
    arguments: dict[str, bool] = {}
    for name, default in defaults.items():
        choice = pop_choice(query, name, ("true", "false"))
        if name in supported:
            arguments[name] = default if choice is None else choice == "true"
        elif choice == "false":
            raise InvalidOption(f"{name}=false requires asyncmy 0.3 or later. Upgrade asyncmy, or remove the option.")
    return arguments


def _driver_settings(url: URL) -> tuple[URL, dict[str, Any], dict[str, Any]]:
    """Return the URL for asyncmy, its connection arguments, and the pool options.

    Raises:
        InvalidOption: The URL has no database name or has an invalid option.
    """
    query = read_options(url, "mysql")
    arguments: dict[str, Any] = {
        "charset": "utf8mb4",
        "init_command": _SESSION,
        "connect_timeout": pop_connect_timeout(query) or STALL_SECONDS,
    }
    # The server converts between utf8mb4 and any column's character set, so no other is needed.
    charset = query.pop("charset", "utf8mb4")
    if not charset.isalnum():
        raise InvalidOption(f"charset must be the name of a character set. Got {describe_option(charset)}.")
    if path := query.pop("unix_socket", None):
        arguments["unix_socket"] = path
    if context := pop_ssl_context(query):
        arguments["ssl"] = context
    else:
        arguments["auth_plugin_map"] = {"mysql_clear_password": _reject_cleartext}
    arguments |= pop_login_options(query, tls=context is not None)
    pool = pool_options(query)
    check_no_other_options(query, OPTIONS)
    return url.set(drivername="mysql+asyncmy", query={}), arguments, pool
