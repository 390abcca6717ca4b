"""MariaDB and MySQL through asyncmy.

These servers do not notify clients of commits. Workers find new runs when they look at their queues, once a second.
"""

from __future__ import annotations

import ssl
import time
from collections.abc import Callable, Generator
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from functools import partial
from importlib import import_module
from typing import Any, TypeVar

from sqlalchemy import Connection, Engine, create_engine, event
from sqlalchemy.engine import URL
from sqlalchemy.exc import DataError, DBAPIError, DisconnectionError, IntegrityError

from actorjobs._store.backends.mysql.dialect import LOCK_WAIT_SECONDS, STRICT
from actorjobs._store.backends.mysql.errors import ERRORS
from actorjobs._store.sql.database import OnError, Only, OnNotification
from actorjobs._store.sql.pooled import ABANDONED_SECONDS, PooledDatabase, pool_options, set_tcp_timeouts
from actorjobs.errors import InvalidOption

T = TypeVar("T")

TRANSACTION_TIMEOUT_SECONDS = 30.0
CONNECT_TIMEOUT_SECONDS = 10
_ABOUT_VALUES = frozenset({1118, 1406, 3140, 3141, 4025})
"""Too large a row, too long a value, no JSON, a broken constraint; most others have an exception class of their own."""

_SSL_MODES = ("off", "require", "verify")
_SESSION = f"SET SESSION sql_mode = '{STRICT}', time_zone = '+00:00', innodb_lock_wait_timeout = {LOCK_WAIT_SECONDS}"
_OWN_SESSION = _SESSION + " /*M! , idle_transaction_timeout = {0} */ /*!80000 , wait_timeout = {0} */"
"""The first comment speaks to MariaDB. The second speaks to MySQL, which can only end all connections that are idle."""


class MysqlDatabase(PooledDatabase):
    """A pool of connections to one database of a MariaDB or MySQL server."""

    errors = ERRORS

    def __init__(self, url: URL) -> None:
        address, options, pool = _driver_settings(url)
        import_module("asyncmy")
        # Transactions are rolled back where they end. A second rollback would only cost a round trip.
        session = {"init_command": _OWN_SESSION.format(ABANDONED_SECONDS)}
        engine = _engine(address, options | session, pool | {"pool_reset_on_return": None})
        event.listen(engine, "checkout", _check_idle)
        for name in ("do_commit", "do_rollback"):  # `skip_autocommit_rollback` does this since SQLAlchemy 2.0.43
            setattr(engine.dialect, name, partial(_end_transaction, getattr(engine.dialect, name)))
        for_application = partial(_engine, address, options, pool)
        super().__init__(url, engine, for_application=for_application, timeout_seconds=TRANSACTION_TIMEOUT_SECONDS)

    def is_data_error(self, error: DBAPIError) -> bool:
        return isinstance(error, DataError | IntegrityError) or ERRORS.code(error) in _ABOUT_VALUES

    def _is_closed(self, driver_connection: Any) -> bool:
        transport = driver_connection._transport
        return not driver_connection.connected or transport is None or transport.is_closing()

    async def write(self, work: Callable[[Connection], T], *, only: Only | None = None, throttled: bool = False) -> T:
        connected = partial(self._in_mode, is_autocommit=only == "one write")
        return await self._answered(connected, work, throttled=throttled)

    async def read(self, work: Callable[[Connection], T], *, throttled: bool = False) -> T:
        """In either mode each statement sees what is committed by then. An idle worker stays in that of its heartbeat,
        which needs no rollback."""
        return await self._answered(self._engine.connect, work, throttled=throttled)

    @contextmanager
    def _in_mode(self, *, is_autocommit: bool) -> Generator[Connection]:
        with self._engine.begin() as connection:
            if _is_autocommit(connection.connection) != is_autocommit:
                connection.exec_driver_sql(f"SET autocommit = {int(is_autocommit)}")
            yield connection

    def listen(self, on_notification: OnNotification) -> AbstractAsyncContextManager[OnError]:
        return nullcontext(lambda: None)

    def notify(self, topic: str, count: float) -> None:
        """Workers poll."""


def _engine(address: URL, options: dict[str, Any], pool: dict[str, Any]) -> Engine:
    engine = create_engine(address, isolation_level="READ COMMITTED", connect_args=options, **pool)
    event.listen(engine, "connect", _on_connect)
    return engine


def _on_connect(connection: Any, _record: object) -> None:
    set_tcp_timeouts(connection.driver_connection)


def _check_idle(_connection: Any, record: Any, _pooled: Any) -> None:
    """Have a connection replaced that the server may end at any moment, because it was not used for so long."""
    now = time.monotonic()
    if now - record.info.get("used_at", now) > 0.8 * ABANDONED_SECONDS:
        raise DisconnectionError
    record.info["used_at"] = now


def _is_autocommit(pooled: Any) -> bool:
    return bool(pooled.driver_connection.get_autocommit())


def _end_transaction(end: Callable[[Any], None], pooled: Any) -> None:
    if not _is_autocommit(pooled):
        end(pooled)


def _driver_settings(url: URL) -> tuple[URL, dict[str, Any], dict[str, Any]]:
    """The address for asyncmy, what else its connections are given, and the pool. `InvalidOption`."""
    if url.database in (None, ""):
        raise InvalidOption("the store's address names no database: mysql://user:password@host/database")
    query = dict(url.query)
    mode = query.pop("ssl", "off")
    if mode not in _SSL_MODES:
        raise InvalidOption(f"ssl is one of {', '.join(_SSL_MODES)}")
    pool = pool_options(query)
    if query:
        raise InvalidOption(f"unknown option {sorted(query)[0]!r} in the store's address: it takes ssl, pool_size")
    arguments: dict[str, Any] = {
        "charset": "utf8mb4",
        "init_command": _SESSION,
        "connect_timeout": CONNECT_TIMEOUT_SECONDS,
    }
    if mode != "off":
        arguments["ssl"] = _ssl_context(is_verified=mode == "verify")
    return url.set(drivername="mysql+asyncmy", query={}), arguments, pool


def _ssl_context(*, is_verified: bool) -> ssl.SSLContext:
    context = ssl.create_default_context()
    if not is_verified:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    return context
